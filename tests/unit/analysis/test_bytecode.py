"""What is read from bytecode. These tests are the first to run on a new version of Python."""

import dis
import textwrap
from types import CodeType

import pytest

from lakeshore.analysis import bytecode, dynamic, imports
from lakeshore.analysis.code_objects import constructor_arguments, is_same_code
from lakeshore.analysis.imports import Import


def compiled(source):
    return compile(source, "<test>", "exec", dont_inherit=True)


def function(body, parameters=""):
    names = {}
    exec(compiled(f"def f({parameters}):\n{textwrap.indent(body, '    ')}"), names)
    return names["f"].__code__


def test_every_instruction_for_globals_and_imports_is_known():
    handled = {*bytecode.GLOBAL_LOADS, "STORE_GLOBAL", "DELETE_GLOBAL", "STORE_NAME", "IMPORT_NAME"}
    irrelevant = {"DELETE_NAME", "KW_NAMES", "IMPORT_FROM", "IMPORT_STAR"}
    existing = {name for name in dis.opmap if any(word in name for word in ("GLOBAL", "NAME", "IMPORT"))}
    assert existing <= handled | irrelevant


@pytest.mark.parametrize(
    ("body", "read", "assigned"),
    [
        ("b = a\nreturn b.c", {"a"}, set()),
        ("return [lambda: a + i for i in b]", {"a", "b"}, set()),
        ("global a\na = 1", set(), {"a"}),
        ("global a\na += 1", {"a"}, {"a"}),
        ("global a\ndel a", {"a"}, set()),
        ("class C:\n    b = a", {"a", "__name__"}, set()),
    ],
)
def test_the_globals_of_a_function(body, read, assigned):
    code = function(body)
    assert bytecode.globals_read(code) == read
    assert bytecode.globals_assigned(code) == assigned
    assert set(bytecode.globals_captured(code)) == read | assigned


def test_a_class_body_may_find_a_name_among_its_attributes():
    code = function("class C:\n    a = 1\n    b = a\n    def m(self): return c")
    assert bytecode.globals_required(code) == ("c",)
    assert set(bytecode.globals_of_class_bodies(code)) == {"a", "__name__"}


def test_the_first_line_reading_a_variable_is_not_that_of_an_attribute_or_string():
    code = function("a.lock\nprint('lock')\nreturn a + lock", "a, lock")
    assert bytecode.first_line_reading(code, "lock") == 4


def test_literals_are_the_strings_that_code_uses_as_values():
    code = compiled(
        "'module doc'\n"
        "from package import member\n"
        "class C:\n"
        "    'class doc'\n"
        "    def m(self):\n"
        "        'function doc'\n"
        "        self.attribute = read('a', keyword='b')\n"
        "        for pair in [('c', 1), ('d', 2)]:\n"
        "            if pair in {'e', 'f'}:\n"
        "                return 'g'\n"
    )
    assert bytecode.string_literals(code) - {"C"} == set("abcdefg")
    assert bytecode.string_constants(code) & {"function doc", "c"} == {"function doc"}


def test_the_strings_that_are_passed_to_a_function():
    code = function("folder.rglob('*.csv')\nfolder.glob('*.txt')")
    assert bytecode.strings_passed_to(code, "rglob") == {"*.csv"}


def test_imports_keep_their_level_members_and_order():
    many_constants = "".join(f"v{n} = '{n}'\n" for n in range(300))  # later arguments need two bytes
    code = compiled(
        f"{many_constants}import a.b as c\nfrom ..d import e, f\nfrom . import g\n"
        "def h():\n    try:\n        import i\n    except ImportError:\n        pass"
    )
    direct = [Import("a.b"), Import("..d", ("e", "f")), Import(".", ("g",))]
    assert imports.direct_imports(code) == direct
    assert list(imports.all_imports(code)) == [*direct, Import("i", is_optional=True)]
    assert [each.absolute("p.q") for each in direct] == ["a.b", "p.d", "p.q"]


def test_a_literal_for_import_module_is_only_a_likely_import():
    code = function("importlib.import_module('a')\nimport_module('b_' + name)\nimport_module('.c', 'a')")
    assert imports.all_imports(code) == ()
    assert imports.likely_imports(code) == [Import("a"), Import("b_")]


@pytest.mark.parametrize(
    ("body", "importer", "reads_any"),
    [
        ("model.eval()", None, False),
        ("return locals(), vars()", None, False),
        ("return globals()", None, True),
        ("return lambda: eval(text)", "eval", True),
        ("importlib.import_module(name)", "import_module", False),
    ],
)
def test_code_that_hides_what_it_uses(body, importer, reads_any):
    code = function(body)
    assert (dynamic.hidden_importer(code), dynamic.reads_any_global(code)) == (importer, reads_any)


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("return 1", "\n\nreturn 1", True),
        ("return 1", "return True", False),
        ("return 0.0", "return -0.0", False),
        ("return (1, 0.0)", "return (1.0, 0.0)", False),
        ("return lambda: a", "return lambda: b", False),
    ],
)
def test_code_is_the_same_apart_from_its_lines(one, other, is_same):
    assert is_same_code(function(one), function(other)) is is_same


def test_code_is_rebuilt_with_another_file_name():
    code = function("try:\n    return lambda: a + b\nexcept KeyError:\n    pass", "a, /, *, b")
    copy = CodeType(*constructor_arguments(code, "other.py"))
    assert (copy, copy.co_filename) == (code, "other.py")


def test_dotted_reads_have_each_global_once_and_no_local():
    code = (lambda row: (str.join.__name__, row.name, str(row).upper, str.join.__name__)).__code__
    assert bytecode.dotted_reads(code) == (("str", "join", "__name__"), ("str",))
