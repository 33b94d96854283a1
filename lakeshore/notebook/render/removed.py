"""Name the parts of a display that a panel leaves out when it sanitizes the display."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from lakeshore.base.text import one_line
from lakeshore.notebook.render.images import IMAGES
from lakeshore.notebook.render.sanitise import MAX_HTML_BYTES

_IN_HTML: Final = {
    "scripts": re.compile(r"<script\b|\son[a-z]{3,20}=", re.IGNORECASE),
    "styles": re.compile(r"<style\b|\sstyle=", re.IGNORECASE),
    "links": re.compile(r"<a\s", re.IGNORECASE),
    "audio": re.compile(r"<audio\b", re.IGNORECASE),
    "video": re.compile(r"<video\b", re.IGNORECASE),
    "frames": re.compile(r"<(?:iframe|object|embed)\b", re.IGNORECASE),
    "drawings": re.compile(r"<(?:svg|canvas)\b", re.IGNORECASE),
    "formulas": re.compile(r"<math\b", re.IGNORECASE),
    "controls": re.compile(r"<(?:input|button|select)\b", re.IGNORECASE),
    "remote images": re.compile(r"""\ssrc=["']?https?:[^\s>]{1,300}\.(?:png|jpe?g|gif|svg)""", re.IGNORECASE),
}
_BY_TYPE: Final = {
    "javascript": "scripts",
    "text/html": "HTML",
    "text/latex": "the typesetting",
    "application/pdf": "a PDF document",
}
"""The words for a MIME type, by a part of its name."""


def removed_from_html(html: str) -> list[str]:
    """Return the kinds of content that `sanitise` removes from HTML."""
    html = html[:MAX_HTML_BYTES]
    kinds = [kind for kind, pattern in _IN_HTML.items() if pattern.search(html)]
    if 'class="dataframe"' in html and "styles" in kinds:  # a panel has its own styles for a plain table
        kinds.remove("styles")
    return kinds


def unrendered(data: Mapping[Any, Any]) -> list[str]:
    """Return the words for the forms of a bundle that only Jupyter's renderers can draw."""
    mimes = [str(mime) for mime in data if mime not in ("text/plain", *IMAGES)][:4]
    words = (next((text for part, text in _BY_TYPE.items() if part in mime), mime) for mime in mimes)
    return [one_line(text, 60) for text in dict.fromkeys(words)]
