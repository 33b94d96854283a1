"""Whose a module is, before and after it is imported, and which modules and strings a job mentions."""

import functools
import importlib
import importlib.util
import os
import sys
from types import ModuleType

import pytest

from lakeshore import udf
from lakeshore.analysis import modules
from lakeshore.cells.pickling.picklers import digest_of
from lakeshore.shipping.mentions import Mentions


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Write a file, and put the first directory of its name on `sys.path`."""

    def write(name, text="", *, on_path=True):
        file = tmp_path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        if on_path:
            monkeypatch.syspath_prepend(tmp_path / name.partition("/")[0])
        return file

    monkeypatch.setattr(modules, "_installed", {})  # the tests use the same names for different modules
    yield write
    for name in [name for name in sys.modules if name.startswith("ls_")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("files", "name", "installed", "own", "fixed"),
    [
        ([], "json", True, False, True),
        ([], "sys", True, False, True),
        ([], "lakeshore", True, False, True),
        (["site-packages/ls_a.py"], "ls_a", True, False, True),
        (["site-packages/ls_a/b.py"], "ls_a", True, False, True),
        (["target/ls_a.py", "target/ls_a-1.dist-info/RECORD"], "ls_a", True, False, False),
        (["project/ls_a.py"], "ls_a", False, True, False),
        (["project/ls_a/b.py"], "ls_a", False, True, False),
    ],
)
def test_the_answers_are_the_same_before_and_after_an_import(write, files, name, installed, own, fixed):
    for file in files:
        write(file)
    before = (modules.find_own(name), modules.is_fixed_module(name))
    module = importlib.import_module(name)
    assert (modules.find_own(name), modules.is_fixed_module(name)) == before
    assert (before[0] is not None, before[1]) == (own, fixed)
    assert (modules.is_installed(module), modules.is_own(module)) == (installed, own)
    assert (name in modules.loaded_own_modules(), modules.is_own_source(module)) == (own, own)


def test_only_the_users_own_sitecustomize_is_own(write, monkeypatch, tmp_path):
    link = tmp_path / "stdlib/sitecustomize.py"
    link.parent.mkdir()
    link.symlink_to(write("etc/sitecustomize.py", on_path=False))
    monkeypatch.setattr(modules, "_FIXED_PREFIXES", (f"{link.parent}{os.sep}",))
    for file, is_own in (link, False), (write("project/sitecustomize.py"), True):
        module = importlib.util.module_from_spec(
            importlib.util.spec_from_file_location("sitecustomize", file)
        )
        monkeypatch.setitem(sys.modules, "sitecustomize", module)
        assert modules.is_own(module) == is_own


def test_a_module_that_a_package_vendors_is_neither_installed_nor_own(write, monkeypatch):
    monkeypatch.syspath_prepend(write("site-packages/ls_a/vendor/ls_b.py").parent)
    assert modules.find_own("ls_b") is None
    module = importlib.import_module("ls_b")
    assert not modules.is_installed(module)
    assert not modules.is_own(module)
    assert modules.is_fixed_module("ls_b")


@pytest.mark.parametrize("name", ["__main__", "ls_missing"])
def test_the_main_module_and_a_missing_one_are_neither_own_nor_fixed(name):
    assert modules.find_own(name) is None
    assert not modules.is_fixed_module(name)


def test_a_module_with_a_class_of_its_own_is_listed_once(write):
    source = "import sys\nclass Callable(type(sys)): pass\nsys.modules[__name__].__class__ = Callable"
    write("project/ls_a.py", source)
    sys.modules["ls_alias"] = importlib.import_module("ls_a")
    assert [name for name in modules.loaded_own_modules() if name.startswith("ls_")] == ["ls_a"]


def test_an_editable_install_with_a_finder_is_installed_and_own(write, monkeypatch):
    file = write("project/source/__init__.py", on_path=False)
    finder = ModuleType("__editable___ls_a_finder")
    finder.MAPPING = {"ls_a": str(file.parent)}

    class Finder:
        __module__ = finder.__name__

        @staticmethod
        def find_spec(name, path=None, target=None):
            return importlib.util.spec_from_file_location(name, file) if name == "ls_a" else None

    finder._EditableFinder = Finder
    monkeypatch.setitem(sys.modules, finder.__name__, finder)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, Finder])
    assert (modules.find_source("ls_a"), modules.find_own("ls_a").file) == (str(file), str(file))
    assert modules.is_installed(importlib.import_module("ls_a"))
    assert modules.is_own(sys.modules["ls_a"])
    assert not modules.is_fixed_module("ls_a")


@pytest.mark.parametrize(
    ("files", "name", "installed", "own"),
    [
        (["ls_a.py"], "ls_a", True, True),
        (["ls_a/__init__.py", "ls_a/b.py"], "ls_a.b", True, True),
        (["ls_a/b.py"], "ls_a.b", True, True),
        (["ls_a/__init__.py", "ls_a/b.py", "ls_a/lib/fast.so"], "ls_a.b", True, False),
        (["ls_a.py", "ls_a-1.dist-info/RECORD"], "ls_a", True, False),
        (["notebooks/ls_a.py"], "ls_a", False, True),
    ],
)
def test_the_modules_in_the_directory_of_a_pth_file(
    write, monkeypatch, tmp_path, files, name, installed, own
):
    for file in files:
        write(f"repo/{file}")
    monkeypatch.syspath_prepend(tmp_path / "repo/notebooks")
    roots = (*modules._interpreter_roots(), f"{(tmp_path / 'repo').resolve()}{os.sep}")
    monkeypatch.setattr(modules, "_interpreter_roots", lambda: roots)
    assert (modules.find_own("ls_a") is not None) == own
    module = importlib.import_module(name)
    assert (modules.is_installed(module), modules.is_own(module)) == (installed, own)


def test_the_submodules_of_an_installed_package_need_no_search(write, monkeypatch):
    folder = write("site-packages/ls_a/__init__.py").parent
    importlib.import_module("ls_a")
    modules.loaded_own_modules()
    for n in range(100):
        spec = importlib.util.spec_from_file_location(f"ls_a.m{n}", folder / f"m{n}.py")
        sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    calls = []
    with monkeypatch.context() as patch:
        patch.setattr(os.path, "realpath", lambda path: calls.append(path) or path)
        patch.setattr(modules, "_editable_finders", lambda: calls.append("finders") or [])
        assert "ls_a.m0" not in modules.loaded_own_modules()
    assert calls == []


def test_a_lazy_module_is_not_loaded(write):
    write("site-packages/ls_a.py", "raise SystemExit('loaded')")
    spec = importlib.util.find_spec("ls_a")
    spec.loader = importlib.util.LazyLoader(spec.loader)
    sys.modules["ls_a"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules["ls_a"])
    assert "ls_a" not in modules.loaded_own_modules()


@pytest.mark.parametrize("name", ["pandas", "torch.optim.optimizer"])
def test_a_stub_of_a_library_does_not_make_values_unpicklable(name, monkeypatch):
    class Stub(ModuleType):
        def __getattr__(self, attribute):
            raise RuntimeError("this library is disabled")

    monkeypatch.setitem(sys.modules, name, Stub(name))
    assert not modules.is_own(sys.modules[name])
    assert digest_of(ValueError("a value"), {}) is not None


@pytest.mark.parametrize(
    "wrap",
    [lambda m: m, lambda m: m.Model(), lambda m: [functools.partial(m.fit, 1)], lambda m: udf(m.fit)],
    ids=["module", "instance", "partial", "udf"],
)
def test_a_value_mentions_the_module_that_defines_it(write, tmp_path, wrap):
    write("project/ls_a/__init__.py")
    write("project/ls_a/b.py", "class Model: pass\ndef fit(n):\n    from . import c")
    write("project/ls_a/c.py", "FILE = 'words.txt'")
    write("project/ls_unused.py")
    importlib.import_module("ls_unused")
    mentions = Mentions(tmp_path)
    mentions.add_values([wrap(importlib.import_module("ls_a.b"))])
    assert sorted(mentions.modules) == ["ls_a", "ls_a.b", "ls_a.c"]
    assert "words.txt" in mentions.texts


@pytest.mark.parametrize(("is_separate", "folder"), [(False, "project"), (True, "notebooks")])
def test_a_separate_process_imports_from_its_own_directory(write, tmp_path, is_separate, folder):
    for name in ("__init__", "b"):
        write(f"project/ls_a/{name}.py")
        write(f"notebooks/ls_a/{name}.py", on_path=False)
    importlib.import_module("ls_a.b")
    mentions = Mentions(tmp_path / "notebooks", is_separate=is_separate)
    mentions.add_source("import ls_a.b")
    assert mentions.modules["ls_a.b"][0] == str(tmp_path / folder / "ls_a" / "b.py")


@pytest.mark.parametrize(
    ("cell", "text", "imports"),
    [
        ("from ls_a import (\n    b,\n)\nread('a.csv')", "a.csv", True),
        ("%%time\nimport os, ls_a\nread('a.csv')", "a.csv", True),
        ("%time import ls_a\n%time read('a.csv')", "a.csv", True),
        ("if a:\n    import ls_a\n    lines = !head a.csv", "head a.csv", True),
        ("import ls_a\nread?\nread('a.csv')", "a.csv", True),
        ("%%bash\npython train.py", "python train.py", False),
        ('frame <- read.csv("a.csv")\nif (a) { b }', "a.csv", False),
        ("# import ls_a\n'''\nimport ls_a\n'''\nread('a.csv')", "a.csv", False),
    ],
)
def test_a_saved_cell_mentions_strings_and_modules(write, tmp_path, cell, text, imports):
    write("ls_a.py", on_path=False)
    mentions = Mentions(tmp_path)
    mentions.add_cell(cell)
    assert text in mentions.texts
    assert ("ls_a" in mentions.modules) is imports
