"""Let Python compile each text only once, however many processes and environments need it.

Each of the tests' thousands of processes would compile the same dataclass methods and regular expressions.
Each of their environments, on lab machines and for earlier releases, would compile the same packages.

environments.py installs this file as `sitecustomize` of the interpreters that it has installed itself. The
system's Python and the long form have no cache. An entry is found by the hash of the compiler's input, and
only the interpreter's owner can add one.
"""

# ruff: noqa: PTH105, PTH118, PTH123 - every process would have to import pathlib

import _sre
import contextlib
import dataclasses
import marshal
import os
import sys
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from importlib.util import source_hash
from re import DEBUG, Pattern, _compiler, _parser
from types import CodeType

CACHE = os.path.join(sys.base_prefix, "lib", "__pycache__")

plain_source_to_code = SourceFileLoader.source_to_code
plain_compile_pattern = _compiler.compile


def cached(kind: str, text: bytes, create: Callable[[], object]) -> object:
    """Return the entry for a text, and add it if it is missing."""
    entry = f"{CACHE}/{kind}-{source_hash(text).hex()}-{len(text)}.pyc"
    with contextlib.suppress(OSError), open(entry, "rb", buffering=0) as file:
        return marshal.loads(file.read())  # noqa: S302 - only the owner can write it
    value = create()
    draft = f"{entry}.{os.urandom(8).hex()}"
    with contextlib.suppress(OSError):  # this is another user
        with open(draft, "wb") as file:
            os.fchmod(file.fileno(), 0o644)
            file.write(marshal.dumps(value))
        os.replace(draft, entry)
    return value


def with_file(code: CodeType, path: str) -> CodeType:
    """Return code as if it had been compiled from another file."""
    constants = (with_file(each, path) if type(each) is CodeType else each for each in code.co_consts)
    return code.replace(co_filename=path, co_consts=tuple(constants))


def source_to_code(loader: SourceFileLoader, data: bytes, path: str, *rest: str, **options: int) -> CodeType:
    """Replace the method that an import calls if it finds no valid bytecode file."""

    def create() -> CodeType:
        return plain_source_to_code(loader, data, path, *rest, **options)

    has_copies = type(path) is str and ("/site-packages/" in path or "/lakeshore/" in path)
    if not has_copies or type(data) is not bytes or options.get("_optimize", 0) > 0:
        return create()
    code = cached("module", data, create)
    return code if code.co_filename == path else with_file(code, path)


def define_methods(source: str, *namespaces: dict[str, object]) -> None:
    """Replace `exec` in the module `dataclasses`."""
    code = cached("methods", source.encode(), lambda: compile(source, "<string>", "exec"))
    exec(code, *namespaces)  # noqa: S102 - as the module would


def compile_pattern(pattern: object, flags: int = 0) -> Pattern:
    """Replace `re._compiler.compile`, which is the same from Python 3.11 to 3.15."""

    def create() -> tuple[object, ...]:
        parsed = _parser.parse(pattern, flags)
        code = list(map(int, _compiler._code(parsed, flags)))
        state = parsed.state
        names = {number: name for name, number in state.groupdict.items()}
        by_number = tuple(map(names.get, range(state.groups)))
        return int(flags | state.flags), code, state.groups - 1, state.groupdict, by_number

    if type(pattern) not in (str, bytes) or flags & int(DEBUG):
        return plain_compile_pattern(pattern, flags)
    return _sre.compile(pattern, *cached("pattern", ascii((pattern, flags)).encode(), create))


if not sys.flags.optimize:
    SourceFileLoader.source_to_code = source_to_code
    dataclasses.exec = define_methods
    _compiler.compile = compile_pattern
