"""The size of arrays and tables."""

from lakeshore.analysis.parts import CONTENTS, Contents

for _name in ("Array", "ChunkedArray", "RecordBatch", "Table"):
    CONTENTS.add(f"pyarrow:{_name}", Contents(lambda data: data.nbytes))
