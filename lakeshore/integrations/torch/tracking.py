"""Report the files that `torch.save` writes."""

from lakeshore.tracking.native import OVERWRITE, add_finisher, add_opener

add_opener("torch.serialization:_open_zipfile_writer", lambda name_or_buffer: (name_or_buffer, OVERWRITE))
add_finisher("torch.serialization:_open_zipfile_writer_file.__exit__", lambda writer, *_: writer.name)
