"""Check that `__all__`, the importable names and the names in docs/reference.md are the same."""

import ast
import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import lakeshore

REFERENCE = Path(__file__).parents[2] / "docs" / "reference.md"
_HEADING = re.compile(r"^### `(lakeshore[\w.]*)`", re.MULTILINE)


def documented():
    names = _HEADING.findall(REFERENCE.read_text("utf-8"))
    return [name.removeprefix("lakeshore.") for name in names if name.count(".") == 1]


def test_all_is_what_the_reference_documents():
    assert sorted(documented()) == sorted(set(lakeshore.__all__) - {"__version__"})


def test_a_new_member_stops_the_reference_until_it_is_declared_public_or_internal():
    code = "import api, lakeshore; lakeshore.Thunk.added = lakeshore.Thunk.after; api.api('Thunk')"
    done = subprocess.run([sys.executable, "-c", code], cwd=REFERENCE.parent, capture_output=True, text=True)
    assert done.returncode == 1
    assert "Thunk.added" in done.stderr


def test_dir_shows_all():
    assert dir(lakeshore) == sorted(lakeshore.__all__)


@pytest.mark.parametrize("name", lakeshore.__all__)
def test_each_name_resolves_and_says_what_it_is(name):
    value = getattr(lakeshore, name)
    if name == "__version__":
        assert re.fullmatch(r"\d+\.\d+\.\d+\S*", value)
        return
    members = vars(value).items() if inspect.isclass(value) else ()
    public = [
        member
        for member, part in members
        if not member.startswith("_")
        and (inspect.isfunction(part) or isinstance(part, (property, classmethod)))
    ]
    assert inspect.getdoc(value), f"lakeshore.{name} has no docstring"
    assert [member for member in public if not inspect.getdoc(getattr(value, member))] == []


@pytest.mark.parametrize("name", lakeshore.errors.__all__)
def test_each_error_is_exported_at_the_top(name):
    assert getattr(lakeshore, name) is getattr(lakeshore.errors, name)


def test_no_two_errors_have_one_code_unless_one_inherits_it():
    errors = [getattr(lakeshore.errors, name) for name in lakeshore.errors.__all__]
    codes = [vars(error)["code"] for error in errors if "code" in vars(error)]
    assert len(codes) > 15 and len(codes) == len(set(codes))


def test_an_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        lakeshore.nothing  # noqa: B018 - the access is the test


def test_the_stub_for_type_checkers_has_the_same_names():
    stub = ast.parse(Path(lakeshore.__file__).with_name("__init__.pyi").read_text("utf-8"))
    imported = [alias for line in stub.body if isinstance(line, ast.ImportFrom) for alias in line.names]
    names = {alias.asname for alias in imported if alias.asname}
    assert names | set(lakeshore.errors.__all__) == set(lakeshore.__all__)
