"""Choose the text of a result or a display."""

from __future__ import annotations

import json
import re
from typing import Any, Final

from lakeshore.kernel.text.markup import text_of_html

_OF_IPYTHON: Final = re.compile(r"|<IPython\.[\w.]+ object>")
_ADDRESS: Final = re.compile(r"<[\w.<>]+( object)? at 0x[0-9a-fA-F]+>")
_LAID_OUT: Final = re.compile(r"<(table|progress)\b", re.IGNORECASE)


def text_of_bundle(data: dict[str, Any]) -> str:
    """Return the plain text of a MIME bundle, or another form if that text only names an object."""
    plain = str(data.get("text/plain", ""))
    is_address = _ADDRESS.fullmatch(plain)
    if not (is_address or _OF_IPYTHON.fullmatch(plain)):
        return plain
    html = str(data.get("text/html", ""))
    if html and (is_address or data.get("text/plain") == "" or _LAID_OUT.search(html)):
        return text_of_html(html) or plain
    if "application/json" in data:
        plain = json.dumps(data["application/json"], ensure_ascii=False)
    return next((str(data[kind]) for kind in data if re.match("text/(?!plain)", kind)), plain)
