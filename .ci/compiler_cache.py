"""Compile each source of an installed package only once, however many environments have a copy of it.

The tests create dozens of environments, on lab machines and for upgrades, and each would compile the same
packages again. environments.py installs this file as `sitecustomize` of the interpreters that it has
installed itself. The cache is keyed by the source's content, and only the interpreter's owner can write it.
"""

# ruff: noqa: PTH105, PTH118, PTH123 - every process would have to import pathlib

import contextlib
import marshal
import os
import sys
from importlib.machinery import SourceFileLoader
from importlib.util import source_hash
from types import CodeType

CACHE = os.path.join(sys.base_prefix, "lib", "__pycache__")
PACKAGE = "{package}"
"""The directory of lakeshore in the checkout, which environments.py inserts."""

compile_source = SourceFileLoader.source_to_code


def with_file(code: CodeType, path: str) -> CodeType:
    """Return code as if it had been compiled from another file."""
    constants = (with_file(each, path) if type(each) is CodeType else each for each in code.co_consts)
    return code.replace(co_filename=path, co_consts=tuple(constants))


def store(code: CodeType, entry: str) -> None:
    """Add an entry that all users can read. Another process never sees a part of it."""
    draft = f"{entry}.{os.urandom(8).hex()}"
    with open(draft, "wb") as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(marshal.dumps(code))
    os.replace(draft, entry)


def source_to_code(loader: SourceFileLoader, data: bytes, path: str, *rest: str, **options: int) -> CodeType:
    """Replace the method of this name, which an import calls if it finds no valid bytecode file."""
    is_installed = type(path) is str and ("/site-packages/" in path or path.startswith(PACKAGE))
    is_optimized = sys.flags.optimize or options.get("_optimize", 0) > 0
    if not is_installed or is_optimized or type(data) is not bytes:
        return compile_source(loader, data, path, *rest, **options)
    entry = f"{CACHE}/{source_hash(data).hex()}-{len(data)}.pyc"
    if os.access(entry, os.R_OK):
        with open(entry, "rb") as file:
            return with_file(marshal.loads(file.read()), path)  # noqa: S302 - only the owner can write it
    code = compile_source(loader, data, path, *rest, **options)
    with contextlib.suppress(OSError):  # this is another user
        store(code, entry)
    return code


SourceFileLoader.source_to_code = source_to_code
