"""The registry loads integrations lazily, and a feature stops if its library lacks what it needs."""

import gc
import subprocess
import sys
import types
import weakref
from pathlib import Path

import pytest

from lakeshore.base import patching
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Needs
from lakeshore.base.integrations.features import Feature


@pytest.fixture
def shore(monkeypatch):
    module = types.ModuleType("shore")
    exec("__version__ = '2.10.0+cpu'\nclass Base:\n    _private = 1", vars(module))
    monkeypatch.setitem(sys.modules, "shore", module)
    monkeypatch.setattr(patching, "_reported", set())
    return module


@pytest.mark.parametrize(
    ("needs", "missing"),
    [
        (Needs("swim", ["shore:Base._private"], since="2.9"), None),
        (Needs("swim", since="2.10"), None),
        (Needs("swim", since="2.10.1"), "2.10.1"),
        (Needs("swim", ["shore:Base._gone"]), "shore.Base._gone"),
        (Needs("swim", ["shore._gone:Base"]), "shore._gone.Base"),
    ],
)
def test_only_the_feature_with_a_missing_need_stops(shore, caplog, needs, missing):
    feature = Feature("topic")
    feature.add("shore", "demanding", needs)
    feature.add("shore", "modest")
    for _ in range(2):
        assert feature.for_module("shore") == (["modest"] if missing else ["demanding", "modest"])
    assert [missing in message for message in caplog.messages] == ([True] if missing else [])


def test_a_subclass_gets_the_value_of_its_base_and_is_not_kept_alive(shore):
    feature = Feature("topic")
    kind = type("Own", (shore.Base,), {})
    assert feature.for_class(kind) is None
    feature.add("shore:Base", "value")
    assert feature.for_class(kind) == "value"
    assert feature.for_class(type("Base", (), {})) is None
    reference = weakref.ref(kind)
    del kind
    gc.collect()
    assert reference() is None


def test_a_reducer_is_skipped_only_if_a_declared_attribute_is_missing(shore, caplog):
    feature = Feature("topic")
    feature.add("shore:Base", getattr, Needs("swim", attributes=["_private", "_gone"]))
    reduce = feature.for_class(shore.Base)
    assert reduce(shore.Base(), "_private") == 1
    assert reduce(shore.Base(), "_gone") is None
    with pytest.raises(AttributeError):
        reduce(shore.Base(), "other")
    assert ["`_gone`" in message for message in caplog.messages] == [True]


@pytest.mark.parametrize("target", ["shore.Base", "shore:Bases", "shore.wrong:Base", "shore:Other"])
def test_a_mistyped_class_of_a_plugin_gets_a_hint(shore, caplog, monkeypatch, target):
    registry.packages()  # it is cached, and must not get the plugin
    monkeypatch.setattr(registry, "plugins", lambda: {"shore": []})
    feature = Feature("topic")
    feature.add(target, "value")
    assert feature.for_class(shore.Base) is None
    assert ("`shore:Base`" in caplog.text) == (target != "shore:Other")


def test_every_integration_is_registered():
    folder = Path(registry.__file__).parents[2] / "integrations"
    packages = {path.parent.name for path in folder.glob("*/__init__.py")}
    modules = {path.stem for path in folder.glob("*.py") if "\nINTEGRATION = " in path.read_text("utf-8")}
    assert packages | modules == set(registry._BUILT_IN.values())


LOAD_ALL = """
import gc, sys, lakeshore.kernel.saving.saver, lakeshore.cell_jobs.client.command
from lakeshore.base.integrations import features, registry
print([name for name in registry.packages() if f"lakeshore.integrations.{name}" in sys.modules])
for feature in [each for each in gc.get_objects() if type(each) is features.Feature]:
    feature.declared()
print(registry.imported())
"""


@pytest.mark.slow
def test_no_integration_is_loaded_early_and_none_imports_its_library():
    done = subprocess.run([sys.executable, "-c", LOAD_ALL], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("[]\n[]\n", "")
