"""Only `lakeshore.analysis` reads bytecode, so that a new version of Python needs changes in one place."""

import ast
from types import CodeType

import pytest
from support.sources import PACKAGE, files_mentioning

MODULES = {"dis", "opcode", "_opcode", "symtable", "modulefinder"}
LABELS = {"co_filename", "co_firstlineno", "co_name", "co_qualname"}
"""The attributes of a code object that only say where it is from, as a traceback does."""
ATTRIBUTES = {name for name in dir(CodeType) if name.startswith(("co_", "_co_"))} - LABELS
FUNCTIONS = {"_extract_code_globals", "_walk_global_ops", "getclosurevars"}
"""Functions of cloudpickle and `inspect` that read bytecode."""


def bytecode_readers(source):
    """Return the modules, attributes and functions with which source code reads bytecode."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.alias(name=name) | ast.ImportFrom(module=name):
                found |= {name} & (MODULES | FUNCTIONS)
            case ast.Attribute(attr=name) | ast.Constant(value=str(name)):  # a string may go to `getattr`
                found |= {name} & (ATTRIBUTES | FUNCTIONS)
    return found


@pytest.mark.slow
def test_no_other_package_reads_bytecode():
    files = files_mentioning(MODULES | ATTRIBUTES | FUNCTIONS)
    found = {file.relative_to(PACKAGE).as_posix(): bytecode_readers(file.read_bytes()) for file in files}
    assert found["analysis/bytecode.py"]
    outside = {file: names for file, names in found.items() if names and not file.startswith("analysis/")}
    assert outside == {}, "use or extend lakeshore.analysis"


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("import dis as d", {"dis"}),
        ("def f():\n    from symtable import Class", {"symtable"}),
        ("f.__code__.co_consts", {"co_consts"}),
        ("attrgetter('co_names')", {"co_names"}),
        ("inspect.getclosurevars(f)", {"getclosurevars"}),
        ("frame.f_code.co_filename", set()),
    ],
)
def test_the_rule_itself(source, found):
    assert bytecode_readers(source) == found
