"""What the code of one statement of a notebook shows about its inputs and effects."""

from __future__ import annotations

import ast
import re
from types import CodeType
from typing import Final, Literal, NamedTuple

from blake3 import blake3

from lakeshore.analysis import bytecode, code_objects, effects, imports, syntax
from lakeshore.analysis.parsing import WORD

Trait = Literal["seeds", "asks for a GPU", "configures"]

TRAITS: Final[dict[Trait, re.Pattern[str]]] = {
    "seeds": re.compile("seed|set_?state", re.IGNORECASE),
    "asks for a GPU": re.compile(
        r"is_\w*available|device_count|current_accelerator|(get|try)_\w*(device|gpu)"
    ),
    "configures": re.compile(r"^(set|use|enable|disable)_|config|^setattr$"),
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
    reads : frozenset of str
        The globals that it may read when it runs.
    words, texts : frozenset of str
        Its identifiers, and its string literals, which may name files and environment variables.
    imports : tuple of str
        The modules that it imports.
    trees : list
        Its syntax. The list is empty if the source is not available.
    """

    digest: bytes
    reads: frozenset[str]
    stores: frozenset[str]
    later: frozenset[str]
    words: frozenset[str]
    texts: frozenset[str]
    imports: tuple[str, ...]
    traits: frozenset[Trait]
    trees: list[ast.stmt]
    only_assigns: bool

    @classmethod
    def of(cls, code: CodeType) -> Statement:
        """Analyze a statement that the shell has compiled."""
        found = effects.effects_of(code)
        texts = bytecode.string_literals(code)
        words = bytecode.identifiers(code)
        trees = syntax.statements_of(code)
        reads = found.loads | found.later
        if _is_definition(trees):
            reads = frozenset(bytecode.global_uses(code).now)
        elif "get_ipython" in reads:  # a magic, whose Python code is in string constants
            words = words.union(*map(WORD.findall, texts))
            reads |= words
        return cls(
            digest=digest_of_repr(code_objects.statement_content(code)),
            reads=reads,
            stores=found.stores,
            later=found.later,
            words=words,
            texts=texts,
            imports=tuple(each.module for each in imports.direct_imports(code) if not each.is_relative),
            traits=frozenset(trait for trait, pattern in TRAITS.items() if any(map(pattern.search, words))),
            trees=trees,
            only_assigns=found.only_assigns,
        )

    @property
    def is_definition(self) -> bool:
        """Whether it defines a function or a class, whose code does not run yet."""
        return _is_definition(self.trees)

    @property
    def is_ours(self) -> bool:
        """Whether it is one of lakeshore's magics."""
        return "get_ipython" in self.reads and "lakeshore" in self.texts

    @property
    def always_assigns(self) -> bool:
        """Whether it assigns all of `stores` unless it fails."""
        simple = (ast.Assign, ast.AnnAssign, ast.AugAssign, ast.Import, ast.ImportFrom)
        return self.is_definition or all(isinstance(tree, simple) for tree in self.trees)

    @property
    def may_configure(self) -> bool:
        """Whether it assigns to a part of an object, or calls what looks like the setter of a setting."""
        match self.trees:
            case [ast.Assign(targets=[ast.Attribute() | ast.Subscript(), *_])]:
                return True
            case [ast.Expr(value=ast.Call())]:
                return "configures" in self.traits
        return False


def _is_definition(trees: list[ast.stmt]) -> bool:
    return len(trees) == 1 and isinstance(trees[0], (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef))
