"""What the code of one statement of a notebook shows about its inputs and effects."""

from __future__ import annotations

import re
from types import CodeType
from typing import Final, Literal, NamedTuple

from blake3 import blake3

from lakeshore.analysis import bytecode, code_objects, effects, imports
from lakeshore.analysis.parsing import WORD

Trait = Literal["seeds", "reads the clock", "asks for a GPU"]

_TRAITS: Final[dict[Trait, re.Pattern[str]]] = {
    "seeds": re.compile("seed|set_?state", re.IGNORECASE),
    "reads the clock": re.compile(r"^(time(_ns)?|(utc)?now|today|strftime|localtime|gmtime|ctime|getpid)$"),
    "asks for a GPU": re.compile(
        r"is_\w*available|device_count|current_accelerator|(get|try)_\w*(device|gpu)"
    ),
}
"""Effects that raise no audit event, by the names that suggest them. A false match is harmless."""


def digest_of_repr(*parts: object) -> bytes:
    """Return a digest of plain values. Jobs store it, so the types of the parts must not change."""
    return blake3(repr(parts).encode("utf-8", "backslashreplace")).digest(16)


class Statement(NamedTuple):
    """A top-level statement. The attributes that are not listed are those of `effects.Effects`.

    Attributes
    ----------
    digest : bytes
        A digest of its code, which does not depend on its line.
    texts : frozenset of str
        Its string constants, which may name files and environment variables.
    imports : tuple of str
        The modules that it imports.
    """

    digest: bytes
    loads: frozenset[str]
    stores: frozenset[str]
    later: frozenset[str]
    texts: frozenset[str]
    imports: tuple[str, ...]
    traits: frozenset[Trait]
    only_assigns: bool
    only_looks: bool

    @classmethod
    def of(cls, code: CodeType) -> Statement:
        """Analyze a statement that the shell has compiled."""
        found = effects.effects_of(code)
        texts = bytecode.string_constants(code)
        words = bytecode.identifiers(code)
        loads = found.loads
        if "get_ipython" in loads:  # a magic, whose Python code is in string constants
            words = words.union(*map(WORD.findall, texts))
            loads |= words
        return cls(
            digest=digest_of_repr(code_objects.statement_content(code)),
            loads=loads,
            stores=found.stores,
            later=found.later,
            texts=texts,
            imports=tuple(each.module for each in imports.direct_imports(code) if not each.is_relative),
            traits=frozenset(trait for trait, pattern in _TRAITS.items() if any(map(pattern.search, words))),
            only_assigns=found.only_assigns,
            only_looks=found.only_looks,
        )
