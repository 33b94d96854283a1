"""The guide lists each module that reads bytecode, frames or CPython's memory, and no other."""

import ast
import re
from pathlib import Path

import pytest
from support.sources import PACKAGE, files_mentioning

ROOT = Path(__file__).parents[2]
MEMORY = {"pythonapi", "py_object", "PYFUNCTYPE", "PyDLL", "from_address", "string_at", "getrefcount"}
BYTECODE = {"dis", "opcode", "co_code", "co_positions", "co_linetable", "co_exceptiontable", "opname"}
FRAMES = {"f_lasti", "f_locals", "f_trace", "gi_frame", "cr_frame", "ag_frame", "_current_frames"}


def internals_in(source):
    """Return the names with which source code reaches into the interpreter."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.alias(name=name) | ast.ImportFrom(module=name) | ast.Attribute(attr=name):
                names.add(name)
            case ast.Call(func=ast.Attribute(value=ast.Name(id="ctypes"))):
                if re.search(r"\bid\(", ast.unparse(node)):  # an id is an address
                    names.add("ctypes on id")
            case ast.Call(func=ast.Name(id="getattr"), args=[_, ast.Constant(value=name), *_]):
                names.add(name)
    return names & {"ctypes on id", *MEMORY, *BYTECODE, *FRAMES}


@pytest.mark.slow
def test_each_module_that_depends_on_the_interpreter_is_listed():
    guide = (ROOT / "docs" / "patches.md").read_text("utf-8")
    section = guide.partition("## CPython's memory\n")[2].partition("## Processes of a sweep\n")[0]
    listed = set(re.findall(r"`([\w/]+\.py)`", section))
    files = files_mentioning({"ctypes", *MEMORY, *BYTECODE, *FRAMES})
    found = {file.relative_to(PACKAGE).as_posix(): internals_in(file.read_bytes()) for file in files}
    unlisted = {file: names for file, names in found.items() if names and file not in listed}
    assert unlisted == {}, "give the purpose, the check and the fallback in docs/patches.md"
    assert any(found.values())
    assert [file for file in listed if not (PACKAGE / file).exists()] == []


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("from dis import opmap", {"dis"}),
        ("import ctypes\nctypes.cast(id(items), pointer)", {"ctypes on id"}),
        ("import ctypes\nctypes.CDLL(None).prctl(1)", set()),
        ("from sys import getrefcount as count", {"getrefcount"}),
        ("getattr(task, 'cr_frame', None)", {"cr_frame"}),
        ("frame.f_back.f_globals", set()),
    ],
)
def test_the_rule_itself(source, found):
    assert internals_in(source) == found
