"""The search for the part of a value that a message names has no effects, and stays within that value."""

import sys
import threading
from collections.abc import Mapping
from types import SimpleNamespace

from lakeshore.functions.capture import path_to


class Registry(Mapping):
    """Computes its items and attributes on demand, like the model registries of Transformers."""

    def __init__(self):
        self.asked = []

    def __getitem__(self, key):
        self.asked.append(key)

    __getattr__ = __getitem__

    def __iter__(self):
        return iter(["model"])

    def __len__(self):
        return 1


class Slotted:
    __slots__ = ("empty", "parts")


def test_a_lazy_mapping_computes_nothing():
    lock = threading.Lock()
    registry = Registry()
    holder = Slotted()
    holder.parts = {"locks": [lock]}
    assert path_to(SimpleNamespace(registry=registry, holder=holder), lock) == ".holder.parts['locks'][0]"
    assert registry.asked == []


def test_the_notebooks_namespace_is_not_searched(monkeypatch):
    main = sys.modules["__main__"]
    monkeypatch.setattr(main, "guard", threading.Lock(), raising=False)
    assert path_to(SimpleNamespace(user_ns=vars(main), user_module=main), main.guard) is None
