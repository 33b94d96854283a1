"""The size of data frames and series."""

from lakeshore.analysis.parts import CONTENTS, Contents

for _name in ("DataFrame", "Series"):
    CONTENTS.add(f"polars:{_name}", Contents(lambda data: data.estimated_size()))
