"""Report the files that safetensors writes."""

from lakeshore.tracking.native import OVERWRITE, add_finisher, add_opener

for _module in ("safetensors.torch", "safetensors.numpy"):
    add_opener(f"{_module}:serialize_file", lambda tensor_dict, filename, *_, **__: (filename, OVERWRITE))
    add_finisher(f"{_module}:serialize_file", lambda tensor_dict, filename, *_, **__: filename)
