"""Read a page of the guide as it is built, with the tables that docs/tables.py generates."""

import functools
import runpy
from pathlib import Path

DOCS = Path(__file__).parents[1] / "docs"


@functools.cache
def built_page(name: str) -> str:
    expand = runpy.run_path(str(DOCS / "tables.py"))["expand"]
    return expand((DOCS / name).read_text("utf-8"))
