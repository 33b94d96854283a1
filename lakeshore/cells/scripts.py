"""`Script`: a file of the user's that a cell is running through ``%run`` or `runpy`, as snapshots see it.

A script has globals of its own, which no import could provide. A snapshot therefore has its source and its
variables, and binds its functions to the same new globals.
"""

from __future__ import annotations
import __future__

import ast
import contextlib
import functools
import linecache
import tokenize
from collections.abc import Iterator, Mapping
from itertools import takewhile
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

from lakeshore.analysis import modules
from lakeshore.analysis.parsing import compile_tree, is_future_import, without_warnings

_OF_THE_RUNNER: Final = frozenset(
    {"__annotate__", "__builtins__", "__cached__", "__conditional_annotations__", "__loader__", "__nonzero__",
     "__spec__", "__warningregistry__"}
)  # fmt: skip
"""The globals that Python or the script's runner sets in every attempt."""

running: Final[list[Script]] = []
"""The scripts that have save points, the outermost first."""


class Script:
    """The source and the globals of a script. Snapshots contain the name and the parameters of this class.

    Parameters
    ----------
    name : str
        Its ``__name__``.
    flags : int
        The compiler flags that it has inherited from its runner.
    is_interactive : bool
        Whether its globals are the notebook's, as under ``%run -i``.

    Attributes
    ----------
    names : dict
        Its globals. After a snapshot was loaded, they are those of the new `module`.
    """

    def __init__(self, name: str, file: str, source: str, flags: int, is_interactive: bool) -> None:
        self.name = name
        self.file = file
        self.source = source
        self.flags = flags
        self.is_interactive = is_interactive
        self.module = ModuleType(name)
        self.names: dict[str, Any] = vars(self.module)

    def __reduce__(self) -> tuple[Any, ...]:
        return Script, (self.name, self.file, self.source, self.flags, self.is_interactive)

    @classmethod
    def of(cls, code: CodeType, names: dict[str, Any], namespace: dict[str, Any]) -> Script | None:
        """Return the script that is about to run, or None if its code is not that of a file of the user's."""
        name = names.get("__name__")
        if type(name) is not str or modules.is_fixed_path(code.co_filename):
            return None
        with contextlib.suppress(OSError, SyntaxError, ValueError), tokenize.open(code.co_filename) as file:
            source = file.read()
            for flags in (0, __future__.annotations.compiler_flag):
                script = cls(name, code.co_filename, source, flags, names is namespace)
                script.names = names
                if script.code == code:
                    return script
        return None

    @property
    def label(self) -> str:
        """What messages call it."""
        return Path(self.file).name

    @functools.cached_property
    def code(self) -> CodeType:
        """Its code without save points."""
        with without_warnings():  # its runner has shown them
            return compile_tree(self.source, self.flags, self.file)

    @functools.cached_property
    def statements(self) -> tuple[list[ast.stmt], list[ast.stmt]]:
        """The docstring and the `__future__` imports, which must stay first, and the rest."""
        with without_warnings():
            tree = ast.parse(self.source)
        n_first = int(ast.get_docstring(tree, clean=False) is not None)
        n_first += len(list(takewhile(is_future_import, tree.body[n_first:])))
        return tree.body[:n_first], tree.body[n_first:]

    def compiled(self, statements: list[ast.stmt]) -> CodeType:
        """Return the code of other statements in the script's place."""
        with without_warnings():
            return compile_tree(ast.Module(statements, []), self.flags, self.file)

    def variables(self) -> dict[str, Any]:
        """Return the globals that a snapshot must have."""
        return {name: value for name, value in dict(self.names).items() if name not in _OF_THE_RUNNER}

    def restore(self, variables: Mapping[str, Any], namespace: dict[str, Any]) -> None:
        """Give a script from a snapshot its `variables`. `namespace` is that of the notebook."""
        if self.is_interactive:
            self.names = namespace
        self.names.update(variables)
        self._show()

    def _show(self) -> None:
        """Let tracebacks and the copies of its functions use its source, even once the file is edited."""
        lines = [f"{line}\n" for line in self.source.split("\n")]
        linecache.cache[self.file] = (len(self.source), None, lines, self.file)

    @contextlib.contextmanager
    def active(self) -> Iterator[None]:
        """Count the script as the user's running code in the block."""
        is_users = modules.is_users_module(self.name) or "." in self.name
        self._show()
        running.append(self)
        try:
            with contextlib.nullcontext() if is_users else modules.adopting(self.name):
                yield
        finally:
            running.remove(self)
            linecache.cache.pop(self.file, None)


def with_names(names: object) -> Script | None:
    """Return the running script that has these globals, or None."""
    return next((script for script in running if script.names is names), None)
