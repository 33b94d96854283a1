"""Transform a `%%lakeshore run` cell to Python and find the names that it reads, without running it."""

from __future__ import annotations

import ast
import functools
import re
import sys
import tokenize
from collections.abc import Callable
from dataclasses import dataclass, replace
from importlib.util import find_spec
from io import StringIO
from itertools import takewhile
from types import CodeType
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore.analysis.cell_names import CellNames, Magic
from lakeshore.analysis.imports import modules_named_by
from lakeshore.analysis.modules import names_installed_module
from lakeshore.analysis.parsing import compile_tree, is_future_import
from lakeshore.analysis.syntax import parsed
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.features import Feature
from lakeshore.cells.request import Replay
from lakeshore.notebook.submit.source import FUTURES
from lakeshore.tracking.accesses import is_users_file

_INSTALLERS: Final = frozenset({"pip", "conda", "mamba", "micromamba", "uv"})
INSTALLS: Final = re.compile(r"\b(pip[\d.]*|conda|(micro)?mamba)\s+(-\S+\s+)*(un)?install\b")
_KERNEL_MAGICS: Final = frozenset({
    "lakeshore", "debug", "pdb", "reset", "reset_selective", "xdel", "store", "load", "recall", "rerun",
    "edit", "autoreload", "aimport", "history", "hist", "save", "macro", "gui",
})  # fmt: skip
"""Magics that act on the kernel or interact with the user. A job has neither."""
_KERNEL_EXTENSIONS: Final = ("lakeshore", "autoreload")
MAGIC_REFUSALS: Final = Feature[Callable[[str], str | None]]("magics")
"""For the arguments of a magic that is named after a library, returns why a job cannot run it, or None."""


@dataclass(frozen=True, slots=True)
class Code:
    """A cell as a worker runs it.

    Attributes
    ----------
    text : str
        The Python source. Each line has the same number as in the cell.
    reads, mentions, deletes, reads_any, own
        See `lakeshore.analysis.cell_names.CellNames`.
    inner : list of str
        The Python source within its magics, such as ``%%time``, and that of its `replay`.
    replay : Replay or None
        The earlier statements that a job of a sweep runs first.
    """

    text: str
    tree: ast.Module
    compiled: CodeType
    reads: dict[str, int]
    mentions: set[str]
    deletes: set[str]
    reads_any: bool
    own: set[str]
    inner: list[str]
    has_magics: bool
    replay: Replay | None = None

    @property
    def texts(self) -> list[str]:
        """The string literals in the cell."""
        tree = ast.Module([*_statements_of(self.replay), *self.tree.body], [])
        constants = (node.value for node in ast.walk(tree) if isinstance(node, ast.Constant))
        return [value for value in constants if isinstance(value, str)]

    @property
    def imports(self) -> list[str]:
        """The modules that the cell imports at its top level, in order."""
        return [name for statement in self.tree.body for name in modules_named_by(statement)]

    def libraries_to_preload(self) -> list[str]:
        """Return the first `imports`, which the kernel can load while the job runs instead of afterwards.

        Any other statement or module may prepare for a later import, as by setting an environment variable.
        """
        if not all(isinstance(each, (ast.Import, ast.ImportFrom)) for each in self.tree.body):
            return []
        return list(takewhile(_is_known_library, self.imports))

    @property
    def is_quiet(self) -> bool:
        """Whether the cell ends in a semicolon, which hides its last value."""
        ignored = (tokenize.ENDMARKER, tokenize.NL, tokenize.NEWLINE, tokenize.COMMENT, tokenize.DEDENT)
        if ";" not in self.text:
            return False
        tokens = [
            each
            for each in tokenize.generate_tokens(StringIO(self.text).readline)
            if each.type not in ignored
        ]
        return bool(tokens) and tokens[-1].string == ";"


def _is_known_library(module: str) -> bool:
    package = registry.package_of(module)
    if package not in registry.packages() and package not in sys.stdlib_module_names:
        return False
    if package in sys.modules:
        return names_installed_module(package)
    spec = find_spec(package)
    return (
        spec is not None
        and spec.origin is not None
        and not (spec.has_location and is_users_file(spec.origin))
    )


def read(shell: Any, body: str, *, filename: str, flags: int, has_header: bool = True) -> Code:
    """Transform a cell to Python. Raise a `SyntaxError` with the line, or a `UsageError` with the fix.

    `has_header` tells whether the line of the magic precedes `body` in the user's cell.
    """
    body = body.replace("\r\n", "\n").replace("\r", "\n")
    if bad := re.search("[\ud800-\udfff]", body):
        raise UsageError(
            f"the cell contains the lone surrogate U+{ord(bad[0]):04X}. Escape it as '\\u{ord(bad[0]):04x}'"
        )
    text = shell.transform_cell(body)
    if has_header:
        n_blank = body[: len(body) - len(body.lstrip())].count("\n")  # IPython drops these lines
        text = "# %%lakeshore run\n" + "\n" * n_blank + text
    tree = _parse(text, filename, flags)
    compiled = compile_tree(tree, flags, filename)  # some syntax errors are only found by the compiler
    names = names_in(shell, tree)
    for magic in names.magics:
        refusal = refusal_of(magic)
        if refusal is not None:
            raise UsageError(f"line {magic.line}: {refusal}")
    return Code(
        text,
        tree,
        compiled,
        reads=names.reads,
        mentions=names.mentions,
        deletes=names.deletes,
        reads_any=names.reads_any,
        own=names.own,
        inner=[ast.unparse(each) for each in names.inner],
        has_magics=bool(names.magics),
    )


def after(shell: Any, replay: Replay | None, code: Code) -> Code:
    """Return a cell that follows some earlier statements, and therefore needs their inputs too."""
    if replay is None:
        return code
    own = [each for each in code.tree.body if not is_future_import(each)]
    names = names_in(shell, ast.Module([*_statements_of(replay), *own], []))
    return replace(
        code,
        reads={name: line for name, line in names.reads.items() if name not in replay["rebuilt"]},
        mentions=names.mentions,
        deletes=names.deletes,
        reads_any=names.reads_any,
        own=names.own.difference(replay["temporary"]),
        inner=[*(each["code"] for each in replay["statements"]), *map(ast.unparse, names.inner)],
        has_magics=bool(names.magics),
        replay=replay,
    )


def _statements_of(replay: Replay | None) -> list[ast.stmt]:
    return [node for each in (replay["statements"] if replay else ()) for node in parsed(each["code"])]


def names_in(shell: Any, tree: ast.Module) -> CellNames:
    """Return the variables and magics that a transformed cell uses."""
    return CellNames(tree, functools.partial(parse_inner, shell), shell.compile.flags & FUTURES)


def parse_inner(shell: Any, text: str) -> ast.Module | None:
    """Transform and parse the code within a magic such as ``%%time``. Return None if it is invalid."""
    try:
        return _parse(shell.transform_cell(text), "<magic>", shell.compile.flags & FUTURES)
    except (SyntaxError, ValueError):  # the magic reports the error, or treats it as text
        return None


def _parse(text: str, filename: str, flags: int) -> ast.Module:
    tree: ast.Module = compile(text, filename, "exec", flags | ast.PyCF_ONLY_AST, dont_inherit=True)
    return tree


def refusal_of(magic: Magic) -> str | None:
    """Return why a magic cannot work in a job and what to do instead, or None if it can."""
    name = magic.name
    arguments = magic.arguments
    if name in _INSTALLERS or (not name and INSTALLS.search(arguments)):
        written = f"%{name} {arguments}" if name else f"!{arguments}"
        return (
            f"`{written.strip()}` would change the worker's packages while they are in use. "
            "Move that line to a separate cell without %%lakeshore. If the worker is on another machine, "
            "install the package on that machine."
        )
    loads_kernel_extension = name in ("load_ext", "reload_ext") and arguments.strip() in _KERNEL_EXTENSIONS
    if name in _KERNEL_MAGICS or loads_kernel_extension:
        return (
            f"%{name} acts on the kernel, so it cannot run in a job. Run it in a separate cell without "
            "%%lakeshore."
        )
    refusals = (refuse(arguments) for refuse in MAGIC_REFUSALS.declared([name]))
    return next(filter(None, refusals), None)
