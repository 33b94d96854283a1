"""Searches of objects, versions of files, finders of modules and processes each have one place."""

from __future__ import annotations

import ast
import re
from collections.abc import Callable
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "lakeshore"


def attributes_in(node: ast.AST) -> set[str]:
    return {each.attr for each in ast.walk(node) if isinstance(each, ast.Attribute)}


def is_search(node: ast.AST) -> bool:
    """Return whether code follows the collector's references in a ``while`` loop, or for a whole level."""
    match node:
        case ast.Call(func=ast.Attribute(attr="get_referents"), args=[ast.Starred()]):
            return True
    return isinstance(node, ast.While) and "get_referents" in attributes_in(node)


def is_version(node: ast.AST) -> bool:
    """Return whether code makes a record of a file's exact time and its size or inode."""
    if not isinstance(node, (ast.Tuple, ast.List, ast.Call, ast.JoinedStr)):
        return False
    fields = attributes_in(node)
    return bool(fields & {"st_mtime_ns", "st_ctime_ns"} and fields & {"st_size", "st_ino"})


def is_about_processes(node: ast.AST) -> bool:
    """Return whether code lists processes, tests whether one lives, or chooses among psutil's errors."""
    names = r"pids|process_iter|pid_exists|wait_procs|STATUS_\w+|Error|AccessDenied|(NoSuch|Zombie)Process"
    match node:
        case ast.Attribute(value=ast.Name("psutil"), attr=name):
            return bool(re.fullmatch(names, name))
        case ast.ImportFrom(module="psutil", names=aliases):
            return any(re.fullmatch(names, alias.name) for alias in aliases)
        case ast.Call(func=ast.Attribute(value=owner, attr="children" | "parent" | "parents")):
            return ast.unparse(owner) != "tree"
        case ast.Call(func=ast.Attribute(attr="kill"), args=[_, ast.Constant(0)]):
            return True
    return False


def is_exemption(node: ast.AST) -> bool:
    """Return whether code names the helper of multiprocessing, which every list of exemptions needs."""
    return isinstance(node, ast.Constant) and "resource_tracker" in str(node.value)


def files_with(is_match: Callable[[ast.AST], bool], *words: str) -> set[str]:
    texts = {path.relative_to(PACKAGE).as_posix(): path.read_text("utf-8") for path in PACKAGE.rglob("*.py")}
    trees = {name: ast.parse(text) for name, text in texts.items() if any(word in text for word in words)}
    return {name for name, tree in trees.items() if any(map(is_match, ast.walk(tree)))}


def test_objects_are_searched_in_one_place() -> None:
    # These choose how to serialize data, for which they must see every number and repeated reference.
    serializers = ("cells/bulks/", "wire/registry.py")
    found = {name for name in files_with(is_search, "get_referents") if not name.startswith(serializers)}
    # These only take one object apart.
    assert found - {"analysis/lazy_imports.py", "analysis/referents.py"} == {"analysis/search.py"}


def test_the_version_of_a_file_is_defined_in_one_place() -> None:
    # These check the store's own files. The first writes marks into their times, and the second is hot.
    of_the_store = {"planes/content/folder.py", "planes/sqlite/files.py"}
    # The view also runs in programs that lack lakeshore.
    assert files_with(is_version, "time_ns") - of_the_store == {"base/file_version.py", "job_files/view.py"}


def test_only_shipping_and_the_loader_of_calls_find_the_users_modules() -> None:
    found = files_with(lambda node: getattr(node, "name", None) == "find_spec", "def find_spec")
    assert {name for name in found if not name.startswith(("shipping/", "calls/"))} == {
        "base/own_code.py",  # it only finds lakeshore's modules
        "base/integrations/imports.py",
        "job_files/patches.py",  # it also runs in programs that lack lakeshore
    }


def test_processes_are_found_and_exempted_in_one_place() -> None:
    found = files_with(is_about_processes, "psutil", "base.processes", "os.kill(")
    assert found == {"base/processes/identity.py", "base/processes/tree.py"}
    assert files_with(is_exemption, "resource_tracker") == {"base/processes/exemptions.py"}


@pytest.mark.parametrize(
    ("rule", "source", "is_found"),
    [
        (is_search, "while todo: todo += gc.get_referents(todo.pop())", True),
        (is_search, "level = gc.get_referents(*level)", True),
        (is_search, "(mapping,) = gc.get_referents(view)", False),
        (is_version, "key = found.st_size, found.st_mtime_ns", True),
        (is_version, "key = f'{found.st_ino} {found.st_ctime_ns}'", True),
        (is_version, "is_new = found.st_mtime_ns > started_ns", False),
        (is_about_processes, "with suppress(psutil.Error): pass", True),
        (is_about_processes, "from psutil import process_iter", True),
        (is_about_processes, "process.children(recursive=True)", True),
        (is_about_processes, "os.kill(pid, 0)", True),
        (is_about_processes, "tree.children()", False),
        (is_about_processes, "psutil.Process().memory_info()", False),
    ],
)
def test_the_rules(rule: Callable[[ast.AST], bool], source: str, is_found: bool) -> None:
    assert any(map(rule, ast.walk(ast.parse(source)))) is is_found
