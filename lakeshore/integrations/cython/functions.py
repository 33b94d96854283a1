"""Recognize the modules of ``%%cython``, and find their variables that only compiled code can read."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

from lakeshore.analysis.modules import namespace_of
from lakeshore.functions.built_modules import BUILDERS, Build

_GLOBAL: Final = re.compile(r"^[ \t]+global[ \t]+([\w, \t]+)", re.MULTILINE)
_DECLARATION: Final = re.compile(r"^cdef(?::[ \t]*((?:\n[ \t].*)+)|[ \t]+([^(=\n]+)(?:=.*)?$)", re.MULTILINE)
_CHANGE: Final = re.compile(
    r"(?<![\w.])(\w+)(?:(?:\[.*?\]|\.\w+)+[ \t]*[-+*/|&^]?=(?!=)"
    r"|\.(?:add|append|clear|erase|extend|insert|pop|push|remove|setdefault|update)\w*\()"
)


def hidden_variables(source: str) -> set[str]:
    """Return the variables that a function declares as global, and the ``cdef`` ones that it modifies."""
    rebound = re.findall(r"\w+", " ".join(_GLOBAL.findall(source)))
    declarations = (block + line for block, line in _DECLARATION.findall(source))
    declared = re.findall(r"\w+", " ".join(declarations))
    blocks = re.split(r"\n(?=[^\s#])", source)
    bodies = (each.partition("\n")[2] for each in blocks if re.match(r"(cp?def|def|class) ", each))
    modified = {name for body in bodies for name in _CHANGE.findall(body)}
    return modified.intersection(declared).union(rebound)


def _recognize(name: str, file: Path) -> Build | None:
    if file.parent.name != "cython":  # within the cache of IPython
        return None
    try:
        source = file.with_name(f"{name}.pyx").read_text("utf-8")
        binary = file.read_bytes()
    except OSError:
        return None
    hidden = hidden_variables(source).difference(namespace_of(sys.modules[name]))
    return Build(name, str(file), binary, tuple(sorted(hidden)))


BUILDERS.add("Cython.Build.IpythonMagic", _recognize)
