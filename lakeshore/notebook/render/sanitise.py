"""Sanitise untrusted HTML to harmless, properly nested tags and attributes, in bounded time and size."""

from __future__ import annotations

import re
from collections.abc import Mapping, Set
from typing import Any, Final

import nh3

from lakeshore.base.text import one_line, visible
from lakeshore.notebook.render.images import IMAGES, RASTER, decode, dimensions_ok

MAX_HTML_BYTES = 64 * 1024
"""Maximum size of a display's HTML. The sanitised HTML may be twice as large."""
MAX_DEPTH = 64
"""Maximum nesting depth. Deeper tags are dropped, but their content is kept."""
MAX_FORMATS = 8
"""Maximum number of open formatting tags, such as ``<b>``, which an HTML parser would reopen elsewhere."""
_TAGS = set(
    re.findall(
        r"\w+",
        "table thead tbody tfoot tr th td caption b i em strong code pre p br hr div span ul ol li dl dt dd "
        "h1 h2 h3 h4 h5 h6 small sub sup blockquote img details summary s u kbd samp var mark "
        "figure figcaption",
    )
)
_ATTRIBUTES = {
    "td": {"colspan", "rowspan"},
    "th": {"colspan", "rowspan", "scope"},
    "img": {"src", "alt"},
    "details": {"open"},
    "*": {"title"},
}
_ATTRIBUTE_NAMES = frozenset().union(*_ATTRIBUTES.values())
_DROPPED_WITH_CONTENT = set(
    re.findall(r"\w+", "script style title textarea template noscript iframe object svg math")
)
_VOID = frozenset({"br", "hr", "img"})
_FORMATS = frozenset({"b", "code", "em", "i", "s", "small", "strong", "u"})
_TABLE = frozenset({"table", "thead", "tbody", "tfoot", "tr", "td", "th", "caption"})
_CELLS = frozenset({"td", "th"})
_SECTIONS = _TABLE - {"table"}
_ENDED_BY: dict[str, Set[str]] = {
    "p": {"p"},
    "li": {"li", "p"},
    "dt": {"dt", "dd", "p"},
    "dd": {"dt", "dd", "p"},
    "td": _CELLS,
    "th": _CELLS,
    "tr": {"tr", "caption", *_CELLS},
    "thead": _SECTIONS,
    "tbody": _SECTIONS,
    "tfoot": _SECTIONS,
}
"""Maps a tag to the open tags that it closes implicitly, because their end tags are optional."""
_TOKEN = re.compile(
    r"(?P<text>[^<]+)"
    r"|<!--(?s:.*?)(?:-->|\Z)"  # a comment
    r"|</(?P<end>[a-zA-Z][^\s/>]*)[^>]*>"
    r"|<(?P<start>[a-zA-Z][^\s/>]*)(?P<attributes>(?:[^>=]|=\s*(?:\"[^\"]*\"|'[^']*')?)*+)>"
    r"|<[a-zA-Z/!?][^>]*>?"  # a declaration, or an unterminated tag
    r"|(?P<sign><)"
)
_ATTRIBUTE = re.compile(r"([^\s\"'<>/=]+)(?:\s*=\s*(?:\"([^\"]*)\"|'([^']*)'|([^\s\"'>]+)))?")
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


def sanitise(html: str) -> str:
    """Remove everything except harmless tags and attributes from the HTML.

    Scripts, event handlers, styles, classes, ids, links, forms, frames and remote URLs are all removed. An
    image source is kept only if it is a raster ``data:`` URL of an allowed size.
    """
    clean = nh3.clean(
        balanced(visible(html)),
        tags=_TAGS,
        clean_content_tags=_DROPPED_WITH_CONTENT,
        attributes=_ATTRIBUTES,
        attribute_filter=_filter_attribute,
        url_schemes={"data"},
        link_rel=None,
    )
    return visible(clean)  # again, since cleaning decodes references such as &#x202e;


def _filter_attribute(tag: str, name: str, value: str) -> str | None:
    if name in ("colspan", "rowspan"):
        return value if value.isascii() and value.isdigit() and len(value) < 4 else None
    if name == "src":
        head, _, body = value.partition(";base64,")
        is_image = head.removeprefix("data:") in RASTER and len(body) <= MAX_HTML_BYTES
        raw = decode(body) if is_image else None
        return value if raw is not None and dimensions_ok(raw) else None
    return value[:200]


def balanced(html: str) -> str:
    """Return HTML with only the allowed tags and attributes, in which each tag is closed within its parent.

    A parser that repairs HTML reopens an unclosed ``<b>`` in every following paragraph, so a few kilobytes
    can grow to many megabytes. After balancing, time and size are linear in the input. The result is not safe
    until it has been through `sanitise`.
    """
    out: list[str] = []
    opened: list[str] = []
    at = 0
    while at < len(html):
        token = _TOKEN.match(html, at)
        assert token is not None
        kind, at = token.lastgroup, token.end()
        if kind == "text":
            out.append(token[0])
        elif kind == "sign":
            out.append("&lt;")
        elif kind == "end":
            _close(token["end"].lower(), opened, out)
        elif token["start"]:
            name = token["start"].lower()
            if name in _DROPPED_WITH_CONTENT:
                ending = re.compile(f"</{re.escape(name)}[^>]*>", re.IGNORECASE).search(html, at)
                at = ending.end() if ending is not None else len(html)
            elif name in _TAGS:
                _open(name, token["attributes"], opened, out)
    out.extend(f"</{name}>" for name in reversed(opened))
    return "".join(out)


def _open(name: str, attributes: str, opened: list[str], out: list[str]) -> None:
    while opened and opened[-1] in _ENDED_BY.get(name, ()):
        out.append(f"</{opened.pop()}>")
    if name not in _VOID:
        if len(opened) >= MAX_DEPTH:
            return
        if name in _FORMATS and sum(tag in _FORMATS for tag in opened) >= MAX_FORMATS:
            return
        opened.append(name)
    out.append(f"<{name}{'' if name in _FORMATS else _allowed_attributes(attributes)}>")


def _close(name: str, opened: list[str], out: list[str]) -> None:
    for depth in range(len(opened) - 1, -1, -1):
        if opened[depth] == name:
            out.extend(f"</{tag}>" for tag in reversed(opened[depth:]))
            del opened[depth:]
            return
        if opened[depth] in _TABLE and name not in _TABLE:
            return  # a tag opened outside a table cell cannot be closed inside it


def _allowed_attributes(text: str) -> str:
    out: list[str] = []
    for name, double, single, bare in _ATTRIBUTE.findall(text):
        if name.lower() in _ATTRIBUTE_NAMES:
            value = (double or single or bare).replace('"', "&quot;").replace("<", "&lt;")
            out.append(f' {name.lower()}="{value}"')
    return "".join(out)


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
