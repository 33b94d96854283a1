"""Functions by reference, and which of them an untrusted plane may name."""

import email.utils
import importlib
import json
import operator
import subprocess
import sys
import textwrap
from collections import OrderedDict

import cloudpickle
import pytest

from lakeshore import NotImportable, wire
from lakeshore.functions.reference import by_reference
from lakeshore.functions.transport import describe, resolve

# The hook is installed before the checks, and records each import and each lookup of a module.
SCRIPT = """
import builtins, importlib.machinery, json, sys
from lakeshore.errors import LakeshoreError
from lakeshore.functions.transport import resolve

references = json.loads(sys.stdin.read())
options = dict(allow_pickled=False, runtime_policy="minor", trusted=False, registry={"known:f": len})
results, seen = {}, []

class Hook:
    def find_spec(self, name, path=None, target=None):
        seen.append(name)
        return None

def refuse(module, qualname, **more):
    fn = {"kind": "ref", "module": module, "qualname": qualname, "src_hash": None}
    try:
        return repr(resolve(fn, **{**options, **more}))
    except LakeshoreError as error:
        return type(error).__name__

refuse("msgpack", "packb")  # loads what the first check of installed packages needs
sys.meta_path.insert(0, Hook())
real, sys_modules = builtins.__import__, set(sys.modules)
def importing(name, *more, **options):
    if name not in sys.modules:
        seen.append(name)
    return real(name, *more, **options)

builtins.__import__ = importing
for module, qualname in references:
    seen.clear()
    answer = refuse(module, qualname)
    results[f"{module}:{qualname}"] = [answer, list(seen), sorted(set(sys.modules) - sys_modules)]
results["registry"] = refuse("known", "f")
print(json.dumps(results))
"""

NAMES = [
    ("builtins", "eval"), ("builtins", "exec"), ("builtins", "__import__"), ("builtins", "getattr"),
    ("os", "system"), ("os", "_exit"), ("os.path", "join"), ("posix", "system"), ("nt", "system"),
    ("subprocess", "Popen"), ("importlib", "import_module"), ("importlib", "reload"), ("runpy", "run_path"),
    ("pickle", "loads"), ("marshal", "loads"), ("ctypes", "CDLL"), ("code", "interact"),
    ("pdb", "set_trace"), ("sys", "exit"), ("_thread", "interrupt_main"), ("antigravity", "x"),
    ("this", "x"), ("xml.dom.minidom", "parse"), ("IPython.__main__", "x"),
    ("lakeshore.cli.__main__", "main"), ("lakeshore.conformance", "check"), ("jupyterlab.labapp", "main"),
    ("pip.__pip-runner__", "x"), ("_pytest.pathlib", "x"), ("wheel._commands", "x"), (".os", "getpid"),
    ("msgpack..", "packb"), ("msgpack.fallback.deeper", "x"), ("a." * 5000, "x"), ("idlelib.idle", "x"),
    ("msgpack", "os.system"), ("msgpack", "fallback.sys.exit"), ("cloudpickle", "cloudpickle.pickle.loads"),
    ("cloudpickle", "loads"), ("cloudpickle.cloudpickle", "subimport"), ("msgpack", "packb"),
    ("lakeshore.functions.thunk", "inspect.os.system"), ("lakeshore.functions.pickler", "loads"),
    ("lakeshore.cli", "os.system"), ("lakeshore.daemon", "main"), ("lakeshore", "udf"),
    ("lakeshore", "run_worker"), ("msgpack", "__builtins__"), ("msgpack", "__loader__"),
    ("msgpack", "__class__"), ("msgpack", "_x"), ("_pytest", "x"), ("_distutils_hack", "x"),
    ("pip._internal", "main"), ("pip.__main__", "x"), ("pip", "main"), ("__main__", "f"),
    ("__mp_main__", "f"), ("__init__", "f"), ("rich.__main__", "x"), ("msgpack.__init__", "x"),
    ("no_such_module", "f"), ("no.such.module", "f"), ("", "f"), ("os", ""), (".", "f"), ("..os", "system"),
    ("os:system", "x"), ("os system", "x"), ("o\u017f", "system"), ("\uff4fs", "system"),
    ("os\x00", "system"), ("msgpack", "packb\x00"), ("msgpack/../os", "system"), (5, "f"), ("os", 5),
    (None, None), ({}, []),
]  # fmt: skip


@pytest.fixture(scope="module")
def results():
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], input=json.dumps(NAMES), capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout)


@pytest.mark.parametrize(("module", "qualname"), NAMES, ids=lambda name: repr(name)[:40])
def test_an_untrusted_reference_is_refused_without_an_import(results, module, qualname):
    assert results[f"{module}:{qualname}"] == ["NotImportable", [], []]


def test_a_registered_function_is_allowed(results):
    assert results["registry"] == "<built-in function len>"


OPEN = {"registry": {}, "allow_pickled": True, "runtime_policy": "minor", "trusted": True}


@pytest.mark.parametrize("fn", [len, pow, operator.add, textwrap.dedent, OrderedDict, describe,
                                wire.Envelope.from_bytes])  # fmt: skip
def test_an_installed_function_is_sent_by_reference(fn):
    described = describe(fn)
    assert described["kind"] == "ref"
    assert resolve(described, **OPEN) == fn


def test_a_package_that_cloudpickle_takes_by_value_has_no_references():
    cloudpickle.register_pickle_by_value(email)
    try:
        assert describe(email.utils.quote)["kind"] == "pickle"
        assert describe(textwrap.dedent)["kind"] == "ref"
    finally:
        cloudpickle.unregister_pickle_by_value(email)


def test_a_replaced_function_has_no_reference(module):
    m = module("ls_renamed", "def f(): return 1\nkept = f\ndef f(): return 2\n")
    assert by_reference(m.kept, force=True) is None
    assert by_reference(m.f, force=True) is not None


SHUT = {"registry": {}, "allow_pickled": False, "runtime_policy": "minor", "trusted": False}


def ref(module, qualname):
    return {"kind": "ref", "module": module, "qualname": qualname, "src_hash": None}


@pytest.mark.parametrize(
    ("module_name", "qualname"), [("ls_trap", "f"), ("ls_trap.sub", "f"), ("ls_trap", "os.system")]
)
def test_a_module_that_is_not_installed_is_not_imported(module_name, qualname, tmp_path, monkeypatch):
    (tmp_path / "ls_trap").mkdir()
    (tmp_path / "ls_trap/__init__.py").write_text("raise SystemExit('imported')")
    monkeypatch.syspath_prepend(str(tmp_path))
    before = set(sys.modules)
    with pytest.raises(NotImportable, match="--allow-module"):
        resolve(ref(module_name, qualname), **SHUT)
    assert set(sys.modules) == before


def test_an_untrusted_plane_may_call_a_udf_of_an_installed_module(module, monkeypatch):
    monkeypatch.setattr("lakeshore.analysis.modules.is_among_packages", lambda path: True)
    module("ls_other", "from lakeshore import udf\n@udf\ndef elsewhere(): pass\n")
    module("ls_inst", """
        import os
        from lakeshore import udf
        from ls_other import elsewhere
        @udf
        def good(): return "good"
        def bare(): return "bare"
        """)  # fmt: skip
    assert resolve(ref("ls_inst", "good"), **SHUT)() == "good"
    for name in ("bare", "elsewhere", "os", "udf", "missing"):
        with pytest.raises(NotImportable):
            resolve(ref("ls_inst", name), **SHUT)


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """Make an installed package of modules that record their import; return that record."""
    monkeypatch.setattr("lakeshore.analysis.modules.is_among_packages", lambda path: True)
    monkeypatch.syspath_prepend(str(tmp_path))
    imported = sys.ls_imported = []

    def make(**modules):
        (tmp_path / "ls_pkg").mkdir()
        for name, text in {"__init__": "", **modules}.items():
            text = f"import sys\nsys.ls_imported.append(__name__)\n{textwrap.dedent(text)}"
            (tmp_path / f"ls_pkg/{name}.py").write_text(text)
        importlib.invalidate_caches()
        return imported

    yield make
    del sys.ls_imported
    for name in [name for name in sys.modules if name.partition(".")[0] == "ls_pkg"]:
        del sys.modules[name]


UDFS = {
    "plain": "from lakeshore import udf\n@udf\ndef f(): return 1\n",
    "called": "from lakeshore import udf as job\n@job(queue='gpu')\nasync def f(): return 1\n",
    "attribute": "import lakeshore as ls\n@ls.udf\ndef f(): return 1\n",
    "star": "from lakeshore import *\n@udf\ndef f(): return 1\n",
    "deep": "from lakeshore.functions.udf import udf\n@udf\ndef f(): return 1\n",
    "within_if": "from lakeshore import udf\nif True:\n    @udf\n    def f(): return 1\n",
    "within_try": "try:\n    import lakeshore\nfinally:\n    pass\n@lakeshore.udf\ndef f(): return 1\n",
    "assigned": "from lakeshore import udf\ndef g(): return 1\nf = udf(g)\n",
    "named": "from lakeshore import udf\ngpu = udf(queue='gpu')\n@gpu\ndef f(): return 1\n",
    "wrapped": "from lakeshore import udf\ndef mine(fn):\n    return udf(fn)\n@mine\ndef f(): return 1\n",
}


@pytest.mark.parametrize("name", UDFS)
def test_a_udf_is_found_in_the_source_before_the_import(name, installed):
    imported = installed(**UDFS)
    body = resolve(ref(f"ls_pkg.{name}", "f"), **SHUT)
    assert body.__name__ in ("f", "g")
    assert imported == ["ls_pkg", f"ls_pkg.{name}"]


@pytest.mark.parametrize(
    "text",
    [
        "def f(): pass\n",
        "from lakeshore import udf\ndef f(): pass\n@udf\ndef g(): pass\n",
        "from lakeshore import udf\nclass A:\n    @udf\n    def f(self): pass\n",
        "from lakeshore import udf\ndef g():\n    @udf\n    def f(): pass\n",
        "def udf(fn): return fn\n@udf\ndef f(): pass  # lakeshore\n",
        "from other.lakeshore import udf\n@udf\ndef f(): pass\n",
        "from lakeshore import udf\nthis is no Python\n@udf\ndef f(): pass\n",
        "from lakeshore import udf\n@udf\ndef f(): pass\n\0",
    ],
)
def test_a_module_without_that_udf_is_not_imported(text, installed):
    imported = installed(jobs=text, __main__=UDFS["plain"], _private=UDFS["plain"])
    for module in ("ls_pkg.jobs", "ls_pkg.__main__", "ls_pkg._private", "ls_pkg.missing", "ls_pkg"):
        with pytest.raises(NotImportable, match="--allow-module"):
            resolve(ref(module, "f"), **SHUT)
    assert imported == []
    with pytest.raises(NotImportable, match="program"):
        resolve(ref("ls_pkg.__main__", "f"), **SHUT, allow_modules=["ls_pkg"])
    assert imported == []


def test_a_lazy_module_is_not_made_to_import(installed):
    imported = installed(
        __init__="import importlib\ndef __getattr__(n): return importlib.import_module(f'ls_pkg.{n}')\n",
        heavy="",
    )
    importlib.import_module("ls_pkg")
    with pytest.raises(NotImportable):
        resolve(ref("ls_pkg", "heavy"), **SHUT)
    assert imported == ["ls_pkg"]


def test_an_allowed_module_offers_only_its_own_functions(module):
    module("ls_allowed", """
        import os
        from os import system
        def own(): return "own"
        class Tools:
            @staticmethod
            def tool(): return "tool"
        value = 3
        """)  # fmt: skip
    options = {**SHUT, "allow_modules": ["ls_allowed"]}
    assert resolve(ref("ls_allowed", "own"), **options)() == "own"
    assert resolve(ref("ls_allowed", "Tools.tool"), **options)() == "tool"
    for name in ("os.system", "system", "os", "value", "Tools.__init__.__globals__"):
        with pytest.raises(NotImportable):
            resolve(ref("ls_allowed", name), **options)
    with pytest.raises(NotImportable):
        resolve(ref("ls_allowed_not", "own"), **options)


def test_a_trusted_plane_may_call_any_function(module):
    assert resolve(ref("os.path", "join"), **OPEN)("a", "b") == "a/b"
    module("ls_breaks_not", "x = 1")
    for fn, words in (
        (ref("no_such_module", "f"), "'no_such_module'.*ModuleNotFoundError"),
        (ref("os", "nothing"), "'os:nothing'.*'nothing'"),
        (ref("ls_breaks_not", "x"), "'ls_breaks_not:x'.* int"),
        (ref("__main__", "f"), "'__main__:f'.*transport='pickle'"),
        (ref("", "f"), "invalid.*':f'"),
        (ref(None, 3), "invalid.*'None:3'"),
    ):
        with pytest.raises(NotImportable, match=words):
            resolve(fn, **OPEN)


def test_a_module_that_fails_on_import_is_not_importable(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    for name, text in (("ls_raises", "1/0"), ("ls_exits", "raise SystemExit(3)")):
        (tmp_path / f"{name}.py").write_text(text)
        importlib.invalidate_caches()
        with pytest.raises(NotImportable, match=name):
            resolve(ref(name, "f"), **OPEN)
