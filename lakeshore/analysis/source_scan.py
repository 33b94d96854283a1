"""Answers questions about a module's source for a submitted call.

Most answers come from patterns, because parsing a whole project takes longer than a sweep of small jobs. A
pattern may also match within a string or a comment, so use them where one name too many does no harm.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import re
from typing import Final

from lakeshore.analysis.module_source import has_effect
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.scopes import DEFINITIONS

_IMPORT: Final = re.compile(r"import\b[ \t]*(\((?:#[^\n]*+|[^)#]){0,10000}+\)|[^\n;#]*)")
_BEFORE_IMPORT: Final = re.compile(r"(?:^|[:;])\s*+(?:lazy\s+)?(?:from\s*+([\w.]++)\s*+)?$")
_LONGEST_START: Final = 400
_COMMENT: Final = re.compile(r"#.*")
_STRING: Final = re.compile(r"""["']([\w.:]{1,200})(?=["'{])""")
_OF_MACHINE: Final = re.compile(
    rb"environ|getenv|is_available|device_count|cpu_count|get_rank|get_world_size|gethostname|getpid|"
    rb"Accelerator|PartialState|devices\(|expanduser|home\(|cwd\("
)
_REGISTRATION: Final = re.compile(rb"\n@?[\w.]*register")
_CACHED: Final = 4096


def _text(source: bytes) -> str:
    try:
        return importlib.util.decode_source(source)
    except (SyntaxError, UnicodeError):  # its import fails
        return ""


@functools.lru_cache(maxsize=_CACHED)
def imports_in(source: bytes, package: str) -> frozenset[str]:
    """Return the full names of everything that the source, or a function in it, may import as a module."""
    text = _text(source).replace("\\\n", " ")
    names = set()
    for found in _IMPORT.finditer(text):
        line = text[max(0, found.start() - _LONGEST_START) : found.start()].rpartition("\n")[2]
        start = _BEFORE_IMPORT.search(line)
        if start is None:
            continue
        listed = _COMMENT.sub("", found[1]).strip("()").split(",")
        members = [each.split()[0] for each in listed if each.strip()]
        if start[1] is None:
            names.update(members)
            continue
        with contextlib.suppress(ImportError):  # a relative import outside a package
            module = importlib.util.resolve_name(start[1], package)
            names.update([module, *(f"{module}.{member}" for member in members)])
    return frozenset(names)


@functools.lru_cache(maxsize=_CACHED)
def strings_in(source: bytes) -> frozenset[str]:
    """Return the string literals that may be the name of a module or of an environment variable."""
    return frozenset(_STRING.findall(_text(source)))


def depends_on_machine(source: bytes) -> bool:
    """Return whether the source may compute other globals on a worker, such as a device or a rank."""
    return _OF_MACHINE.search(source) is not None


@functools.lru_cache(maxsize=_CACHED)
def sets_up(source: bytes) -> bool:
    """Return whether the top level may register something with a library, or configure it."""
    tree = parse_source(source)
    statements = [each for each in (tree.body if tree else ()) if not isinstance(each, DEFINITIONS)]
    return _REGISTRATION.search(source) is not None or any(has_effect(each, ()) for each in statements)
