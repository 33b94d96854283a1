"""Transform a `%%lakeshore run` cell to Python and find the names that it reads, without running it."""

from __future__ import annotations

import ast
import re
import tokenize
from dataclasses import dataclass
from io import StringIO
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore.analysis.cell_names import CellNames, Magic
from lakeshore.analysis.imports import modules_named_by
from lakeshore.analysis.parsing import compile_tree

_INSTALLERS: Final = frozenset({"pip", "conda", "mamba", "micromamba", "uv"})
_INSTALLS: Final = re.compile(r"\b(pip[\d.]*|conda|(micro)?mamba)\s+(-\S+\s+)*(un)?install\b")
_KERNEL_MAGICS: Final = frozenset({
    "lakeshore", "debug", "pdb", "reset", "reset_selective", "xdel", "store", "load", "recall", "rerun",
    "edit", "autoreload", "aimport", "history", "hist", "save", "macro", "gui",
})  # fmt: skip
"""Magics that act on the kernel or interact with the user. A job has neither."""
_KERNEL_EXTENSIONS: Final = ("lakeshore", "autoreload")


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
        The Python source within its magics, such as ``%%time``.
    """

    text: str
    tree: ast.Module
    reads: dict[str, int]
    mentions: set[str]
    deletes: set[str]
    reads_any: bool
    own: set[str]
    inner: list[str]

    @property
    def texts(self) -> list[str]:
        """The string literals in the cell."""
        constants = (node.value for node in ast.walk(self.tree) if isinstance(node, ast.Constant))
        return [value for value in constants if isinstance(value, str)]

    @property
    def imports(self) -> list[str]:
        """The modules that the cell imports at its top level, in order."""
        return [name for statement in self.tree.body for name in modules_named_by(statement)]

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


def read(shell: Any, body: str, *, filename: str, flags: int) -> Code:
    """Transform a cell to Python. Raise a `SyntaxError` with the line, or a `UsageError` with the fix."""
    body = body.replace("\r\n", "\n").replace("\r", "\n")
    if bad := re.search("[\ud800-\udfff]", body):
        raise UsageError(
            f"the cell contains the lone surrogate U+{ord(bad[0]):04X}. Escape it as '\\u{ord(bad[0]):04x}'"
        )
    n_blank = body[: len(body) - len(body.lstrip())].count("\n")  # IPython drops these lines
    text = "# %%lakeshore run\n" + "\n" * n_blank + shell.transform_cell(body)
    tree = _parse(text, filename, flags)
    compile_tree(tree, flags, filename)  # some syntax errors are only found by the compiler

    def parse_inner(inner: str) -> ast.Module | None:
        try:
            return _parse(shell.transform_cell(inner), "<magic>", flags)
        except (SyntaxError, ValueError):  # the magic reports the error, or treats it as text
            return None

    names = CellNames(tree, parse_inner, flags)
    for magic in names.magics:
        _check(magic)
    return Code(
        text,
        tree,
        reads=names.reads,
        mentions=names.mentions,
        deletes=names.deletes,
        reads_any=names.reads_any,
        own=names.own,
        inner=[ast.unparse(each) for each in names.inner],
    )


def _parse(text: str, filename: str, flags: int) -> ast.Module:
    tree: ast.Module = compile(text, filename, "exec", flags | ast.PyCF_ONLY_AST, dont_inherit=True)
    return tree


def _check(magic: Magic) -> None:
    """Reject a magic that cannot work in a job."""
    name, arguments, _, line = magic
    if name in _INSTALLERS or (not name and _INSTALLS.search(arguments)):
        written = f"%{name} {arguments}" if name else f"!{arguments}"
        raise UsageError(
            f"line {line}: `{written.strip()}` would change the worker's packages while they are in use. "
            "Move that line to a separate cell without %%lakeshore. If the worker is on another machine, "
            "install the package on that machine."
        )
    loads_kernel_extension = name in ("load_ext", "reload_ext") and arguments.strip() in _KERNEL_EXTENSIONS
    if name in _KERNEL_MAGICS or loads_kernel_extension:
        raise UsageError(
            f"line {line}: %{name} acts on the kernel, so it cannot run in a job. Run it in a separate cell "
            "without %%lakeshore."
        )
    if name == "matplotlib" and arguments.strip() not in ("", "inline"):
        raise UsageError(f"line {line}: a job can only show static figures. Use %matplotlib inline.")
