"""Sphinx configuration for the guide. Notebooks are rendered with their saved outputs, not executed."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, ClassVar

from IPython.lib.lexers import IPython3Lexer
from pygments.lexer import bygroups, inherit
from pygments.token import Keyword, Operator, Text

from lakeshore import __version__

# Sphinx reads only from docs/, but the notebooks are kept at the top level, where newcomers look for them.
_DOCS = Path(__file__).resolve().parent
(_DOCS / "notebooks").mkdir(exist_ok=True)
for _path in (_DOCS.parent / "notebooks").glob("*.ipynb"):
    shutil.copy2(_path, _DOCS / "notebooks")

project = "lakeshore"
author = "the lakeshore authors"
release = version = __version__
extensions = ["myst_nb"]
exclude_patterns = ["_build", "**/.ipynb_checkpoints"]
html_theme = "furo"
html_title = f"lakeshore {release}"
html_theme_options = {"source_view_link": ""}
myst_enable_extensions = ["colon_fence", "deflist"]
myst_heading_anchors = 3
nb_execution_mode = "off"
nb_mime_priority_overrides = [("html", "application/vnd.jupyter.widget-view+json", None)]
suppress_warnings = ["mystnb.unknown_mime_type"]
highlight_language = "default"


class _CellLexer(IPython3Lexer):
    """Highlights the body of a `%%lakeshore` cell as Python, where IPython's lexer would leave it plain."""

    tokens: ClassVar[dict[str, list[Any]]] = {
        "root": [(r"(%%)(lakeshore)(.*\n)", bygroups(Operator, Keyword, Text)), inherit]
    }


def _to_copies(app: Any, name: str, source: list[str]) -> None:
    """Rewrite the links between pages and notebooks so that they point to the copied notebooks."""
    text = source[0].replace("](../notebooks/", "](notebooks/").replace("](../docs/", "](../")
    source[0] = text.replace("](../../notebooks/", "](../notebooks/")  # from a page in guide/


def setup(app: Any) -> None:
    """Register the lexer, and the hook that runs before MyST."""
    app.add_lexer("ipython", _CellLexer)
    app.connect("source-read", _to_copies)
