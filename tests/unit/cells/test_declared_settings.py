"""The settings and environment variables that integrations declare."""

import importlib
import sys

import pytest

from lakeshore.cells.generators import GENERATORS
from lakeshore.cells.resume.process.addresses import Address
from lakeshore.cells.set_up.statements import Probe
from lakeshore.cells.settings import environment, process_settings
from lakeshore.tracking import accesses

CACHE = "TORCHINDUCTOR_CACHE_DIR"
SENT = (
    "set-up of libraries", "omitted set-up of libraries", "random generator", "numpy.random generator",
    "torch generator", "NumPy settings", "pandas options", "matplotlib rcParams", "PyTorch settings",
    "PyTorch flags", "number of PyTorch's next hook", "JAX options", "Keras settings", "counters of Keras",
    "polars settings", "polars generator", "scikit-learn settings", "SymPy printing", "mpmath precision",
    "decimal context", "logging set-up", "warning filters", "recursion limit",
)  # fmt: skip
IN_SNAPSHOTS = (
    "number of PyTorch's threads", "flushing of denormal numbers", "anomaly detection", "umask",
    "current GPU", "JAX options", "Keras float type", "Keras epsilon", "Keras image format",
    "Numba generators",
)  # fmt: skip


def test_the_stored_names_are_known():
    assert list(GENERATORS) == ["random", "numpy.random", "torch"]
    for names, is_sent in ((SENT, True), (IN_SNAPSHOTS, False)):
        for name in names:
            _, setting = process_settings.find(name, is_sent=is_sent)
            assert (setting.name, setting.is_sent) == (name, is_sent)


def test_a_setting_without_its_integration_is_named():
    (note,) = process_settings.write({"unit system": "SI", "recursion limit": sys.getrecursionlimit()})
    assert "unit system" in note


@pytest.mark.slow
def test_only_the_setting_that_lacks_a_private_name_stops(monkeypatch):
    printer = pytest.importorskip("sympy.printing.printer")
    before = process_settings.read()
    monkeypatch.delattr(printer.Printer, "_global_settings")
    assert before.keys() - process_settings.read().keys() == {"SymPy printing"}
    (note,) = process_settings.write({"SymPy printing": {}})
    assert "SymPy printing" in note


@pytest.mark.slow
@pytest.mark.parametrize("name", ["simplify", "solve", "integrate"])
def test_a_new_dummy_symbol_is_no_set_up(name):
    sympy = pytest.importorskip("sympy")
    probe = Probe(Address("sympy", (name,)))
    getattr(sympy, name)(sympy.Dummy() ** 2 - 1)
    assert not probe.has_changed()


@pytest.mark.slow
def test_a_cache_directory_only_travels_if_the_user_chose_it(monkeypatch):
    default = pytest.importorskip("torch._inductor.runtime.cache_dir_utils").default_cache_dir()
    monkeypatch.setenv(CACHE, default)
    assert CACHE not in environment.changes({}, ())
    monkeypatch.setenv(CACHE, f"{default}_mine")
    assert environment.changes({}, ())[CACHE] == f"{default}_mine"


def test_a_variable_is_still_the_users_after_an_import_has_assigned_it_again(tmp_path, monkeypatch):
    (tmp_path / "assigning.py").write_text("import os\nos.environ['KEPT'] = os.environ['CHANGED'] = 'a'")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("KEPT", "a")
    monkeypatch.setenv("CHANGED", "b")
    with accesses.watching_events(lambda *_: None):
        importlib.import_module("assigning")
    del sys.modules["assigning"]
    assert {"KEPT", "CHANGED"}.intersection(accesses.set_by_imports()) == {"CHANGED"}
