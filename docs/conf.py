"""Sphinx configuration for the guide. Notebooks are rendered with their saved outputs, not executed."""

from __future__ import annotations

import logging
import re
import runpy
import shutil
from pathlib import Path
from typing import Any

from lakeshore import __version__

# Sphinx reads only from docs/, but the notebooks are kept at the top level, where newcomers look for them.
_DOCS = Path(__file__).resolve().parent
(_DOCS / "notebooks").mkdir(exist_ok=True)
for _path in (_DOCS.parent / "notebooks").glob("*.ipynb"):
    shutil.copy2(_path, _DOCS / "notebooks")
_TABLES = runpy.run_path(str(_DOCS / "tables.py"))
logging.getLogger("lakeshore.server").setLevel(logging.WARNING)  # one table is read from a temporary server

project = "lakeshore"
author = "the lakeshore authors"
release = version = __version__
extensions = ["myst_nb", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx.ext.viewcode"]
exclude_patterns = ["_build", "**/.ipynb_checkpoints"]
html_theme = "furo"
html_title = f"lakeshore {release}"
html_theme_options = {"source_view_link": ""}
myst_enable_extensions = ["colon_fence", "deflist"]
myst_heading_anchors = 3
nb_execution_mode = "off"
nb_mime_priority_overrides = [("html", "application/vnd.jupyter.widget-view+json", None)]
autodoc_default_options = {"members": True, "member-order": "bysource"}
autodoc_typehints = "signature"
napoleon_google_docstring = False
napoleon_use_ivar = True
suppress_warnings = ["mystnb.unknown_mime_type"]
highlight_language = "default"


def _as_literals(app: Any, what: str, name: str, obj: Any, options: Any, lines: list[str]) -> None:
    """Render `single` backticks in docstrings as code."""
    lines[:] = [re.sub(r"(?<![`:])`([^`]+)`(?![`_])", r"``\1``", line) for line in lines]


def _to_copies(app: Any, name: str, source: list[str]) -> None:
    """Rewrite the links between pages and notebooks so that they point to the copied notebooks."""
    source[0] = source[0].replace("](../notebooks/", "](notebooks/").replace("](../docs/", "](../")


def _with_tables(app: Any, name: str, source: list[str]) -> None:
    """Fill in the tables that are generated from the code."""
    source[0] = _TABLES["expand"](source[0])


def _pages_with_tables(app: Any, *changes: Any) -> list[str]:
    """Return the pages to read in every build, because their tables may change while their files do not."""
    return [page.stem for page in _DOCS.glob("*.md") if _TABLES["PLACE"].search(page.read_text("utf-8"))]


def setup(app: Any) -> None:
    """Register the hooks so that they run before napoleon and MyST."""
    app.connect("autodoc-process-docstring", _as_literals, priority=100)
    app.connect("source-read", _to_copies)
    app.connect("source-read", _with_tables)
    app.connect("env-get-outdated", _pages_with_tables)
