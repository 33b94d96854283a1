"""The hooks that run when a by-value class is created see what the class declares."""

import pytest
from support.round_trips import same_as_plain

import lakeshore.analysis.modules
from lakeshore.functions import pickler

PLUGINS = """
known = {}
def note(cls):
    known[cls.name] = cls, list(cls.__annotations__), cls.run
    cls.tags.append("noted")
class Hooked:
    name = None
    def __init_subclass__(cls): note(cls)
class Meta(type):
    def __init__(cls, name, bases, body):
        if bases: note(cls)
class Made(metaclass=Meta):
    name = None
"""


@pytest.mark.parametrize("base", ["Hooked", "Made"])
def test_a_library_registers_the_copy_as_it_did_the_original(module, monkeypatch, base):
    plugins = module("ls_outlined", PLUGINS)
    monkeypatch.setitem(lakeshore.analysis.modules._installed, ("ls_outlined", plugins.__file__), True)

    class Own(getattr(plugins, base)):
        name = "own"
        tags = ["new"]
        size: int

        def run(self):
            return isinstance(self, Own)

    copy = pickler.loads(pickler.dumps(Own))
    assert list(plugins.known) == ["own"]
    cls, fields, run = plugins.known["own"]
    assert (cls, fields, run(copy()), copy.tags) == (copy, ["size"], True, ["new", "noted"])


def test_the_metaclass_of_a_notebook_registers_each_class_once():
    setup = """
    names = []
    class Meta(type):
        def __init__(cls, *args): names.append(cls.name)
    class Base(metaclass=Meta): name = "base"
    """
    same_as_plain(setup, "class Own(Base): name = 'own'", "names, type(Own) is Meta")
