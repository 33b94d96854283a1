"""Transform a `%%lakeshore run` cell to Python and find the names that it reads, without running it."""

from __future__ import annotations

import ast
import contextlib
import re
import tokenize
from collections.abc import Iterator
from dataclasses import dataclass
from io import StringIO
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore.notebook.run.lineage import WORD
from lakeshore.notebook.source import bindings, free_names, loads, required_names

ANY_NAME: Final = frozenset({"eval", "exec", "globals", "vars", "locals", "dir"})
"""Functions through which code can read variables that it does not name."""
_LISTING_MAGICS: Final = frozenset({"who", "whos", "who_ls"})
_INSTALLERS: Final = frozenset({"pip", "conda", "mamba", "micromamba", "uv"})
_INSTALLS: Final = re.compile(r"\b(pip[\d.]*|conda|(micro)?mamba)\s+(-\S+\s+)*(un)?install\b")
_KERNEL_MAGICS: Final = frozenset(
    {
        "lakeshore",
        "debug",
        "pdb",
        "reset",
        "reset_selective",
        "xdel",
        "store",
        "load",
        "recall",
        "rerun",
        "edit",
    }
    | {"autoreload", "aimport", "history", "hist", "save", "macro", "gui"}
)
"""Magics that act on the kernel or interact with the user. A job has neither."""
_CODE_MAGICS: Final = frozenset({"time", "timeit", "prun", "capture"})
_EXPANDED: Final = re.compile(r"\{([^{}]+)\}|\$([^\W\d]\w*)")
_LOCAL_NAME: Final = re.compile(r"@([^\W\d]\w*)")
_OPERATOR: Final = re.compile(r"[-+*/<>=&|~(]")


@dataclass(frozen=True, slots=True)
class Code:
    """A cell as a worker runs it.

    Attributes
    ----------
    text : str
        The Python source. Each line has the same number as in the cell.
    reads : dict
        The names that the cell may read before it assigns them, each with its line number.
    mentions : set of str
        Names in strings that a library may evaluate, as in ``df.query("a > @limit")``.
    deletes : set of str
        Names that it only deletes.
    reads_any : bool
        Whether it can read variables that it does not name.
    own : set of str
        Names that it assigns and does not require. An earlier run of the cell may have defined them.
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
        names: list[str] = []
        for node in self.tree.body:
            if isinstance(node, ast.Import):
                names += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                names.append(node.module)
        return names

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
    compile(tree, filename, "exec", flags | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    trees = [tree]
    reads: dict[str, int] = {}
    mentions: set[str] = set()
    reads_any = False
    for each in trees:  # the Python code within magics is appended while this loop runs
        reads = free_names(each, flags=flags) | reads
        for node in ast.walk(each):
            if isinstance(node, ast.Global):
                reads = dict.fromkeys(node.names, node.lineno) | reads
            elif isinstance(node, ast.Call) and (magic := _magic_of(node)) is not None:
                _check(*magic, line=node.lineno)
                reads_any = (
                    reads_any
                    or magic[0] in _LISTING_MAGICS
                    or (magic[0] == "run" and "-i" in magic[1].split())
                )
                inner = list(_python_in(shell, *magic, flags=flags))
                trees += inner
                if magic[0] and not (inner and magic[0] in _CODE_MAGICS):
                    mentions.update(WORD.findall(f"{magic[1]} {magic[2]}"))
            elif getattr(node, "attr", None) == "user_ns" or getattr(node, "name", None) == "__main__":
                reads_any = True
            elif isinstance(node, ast.Call):
                reads_any = reads_any or _reads_any(node)
                mentions.update(_evaluated_names(node))
    loaded = set().union(*map(loads, trees))
    targets = (node.target for each in trees for node in ast.walk(each) if isinstance(node, ast.AugAssign))
    loaded |= {target.id for target in targets if isinstance(target, ast.Name)}
    deletes = {
        node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Del)
    } - loaded
    reads = {name: line for name, line in reads.items() if name not in deletes}
    own = set().union(*map(bindings, trees)) - required_names(tree, flags=flags).keys()
    if reads_any or "NameError" in loaded:  # the cell may check whether they exist
        own = set()
    return Code(text, tree, reads, mentions, deletes, reads_any, own, list(map(ast.unparse, trees[1:])))


def _parse(text: str, filename: str, flags: int) -> ast.Module:
    tree: ast.Module = compile(text, filename, "exec", flags | ast.PyCF_ONLY_AST, dont_inherit=True)
    return tree


def _magic_of(call: ast.Call) -> tuple[str, str, str] | None:
    """Return the name, line and body of the magic that IPython transformed into this call, or None.

    For a shell command, the name is empty.
    """
    match call.func:
        case ast.Attribute(value=ast.Call(func=ast.Name(id="get_ipython")), attr=method):
            texts = [
                arg.value for arg in call.args if isinstance(arg, ast.Constant) and isinstance(arg.value, str)
            ]
            if method in ("system", "getoutput") and len(texts) == 1:
                return "", texts[0], ""
            if method in ("run_line_magic", "run_cell_magic") and len(texts) >= 2:
                return texts[0], texts[1], "".join(texts[2:])
    return None


def _check(name: str, arguments: str, body: str, *, line: int) -> None:
    if name in _INSTALLERS or (not name and _INSTALLS.search(arguments)):
        written = f"%{name} {arguments}" if name else f"!{arguments}"
        raise UsageError(
            f"line {line}: `{written.strip()}` would change the worker's packages while they are in use. "
            "Move that line to a separate cell without %%lakeshore. If the worker is on another machine, "
            "install the package on that machine."
        )
    if name in _KERNEL_MAGICS or (
        name in ("load_ext", "reload_ext") and arguments.strip() in ("lakeshore", "autoreload")
    ):
        raise UsageError(
            f"line {line}: %{name} acts on the kernel, so it cannot run in a job. Run it in a separate cell "
            "without %%lakeshore."
        )
    if name == "matplotlib" and arguments.strip() not in ("", "inline"):
        raise UsageError(f"line {line}: a job can only show static figures. Use %matplotlib inline.")


def _python_in(shell: Any, name: str, arguments: str, body: str, *, flags: int) -> Iterator[ast.Module]:
    """Yield the Python code in a magic: what a timer runs, and what ``{...}`` and ``$name`` expand."""
    texts = ["".join(match) for match in _EXPANDED.findall(arguments)]
    if name in _CODE_MAGICS:
        statement = re.sub(r"^(\s*(-[nrps]\s*\d+|--?[a-z][\w-]*)(?=\s|$))*\s*", "", arguments)
        texts = [body] if name == "capture" else [f"{statement}\n{body}"]
    for text in texts:
        with contextlib.suppress(
            SyntaxError, ValueError
        ):  # the magic reports the error, or treats it as text
            yield _parse(shell.transform_cell(text), "<magic>", flags)


def _reads_any(call: ast.Call) -> bool:
    name = call.func.id if isinstance(call.func, ast.Name) else ""
    return name in ANY_NAME and (name in ("eval", "exec") or not call.args)


def _evaluated_names(call: ast.Call) -> Iterator[str]:
    """Yield the names in a call's string arguments that look like an expression or a formula."""
    for argument in (*call.args, *(keyword.value for keyword in call.keywords)):
        text = argument.value if isinstance(argument, ast.Constant) else None
        if isinstance(text, str) and len(text) < 1000:
            yield from _LOCAL_NAME.findall(text)
            if _OPERATOR.search(text) and "\\" not in text:
                with contextlib.suppress(SyntaxError, ValueError):
                    yield from loads(ast.parse(text.replace("@", "").replace("~", "+").strip()))
