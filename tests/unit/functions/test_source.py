"""The hash of a function's source, and edits after its import."""

import hashlib

import pytest

from lakeshore import StaleSource
from lakeshore.functions.reference import by_reference
from lakeshore.functions.source import source_hash
from lakeshore.functions.transport import resolve

OPEN = {"registry": {}, "allow_pickled": True, "runtime_policy": "minor", "trusted": True}


def test_the_hash_is_of_the_dedented_source_and_computed_once(module):
    m = module("ls_hash", "class A:\n    def f(self):\n        return 1\n")
    text = "def f(self):\n    return 1\n"
    assert source_hash(m.A.f).hash == f"sha256:{hashlib.sha256(text.encode()).hexdigest()[:16]}"
    assert source_hash(m.A.f) is source_hash(m.A.f)
    assert source_hash(len).hash is None


def edit(m, text):
    with open(m.__file__, "w") as file:
        file.write(text)


def test_an_edit_after_the_import_is_noticed(module):
    text = "def f():\n    return 1\n\ndef g():\n    return 2\n"
    m = module("ls_edit", text)
    edit(m, "# a line above\n\n" + text.replace("1", "3"))
    assert source_hash(m.f).edited
    assert not source_hash(m.g).edited
    expected = hashlib.sha256(b"def g():\n    return 2\n").hexdigest()[:16]
    assert source_hash(m.g).hash == f"sha256:{expected}"
    assert by_reference(m.f) is None


def test_a_changed_source_is_refused_unless_the_policy_is_off(module):
    m = module("ls_stale", "def f():\n    return 1\n")
    fn = {"kind": "ref", "module": "ls_stale", "qualname": "f", "src_hash": "sha256:0123456789abcdef"}
    for policy in ("strict", "minor"):
        with pytest.raises(StaleSource, match="ls_stale:f.*runtime_policy='off'"):
            resolve(fn, **{**OPEN, "runtime_policy": policy})
    assert resolve(fn, **{**OPEN, "runtime_policy": "off"})() == 1
    assert resolve({**fn, "src_hash": None}, **OPEN)() == 1
    good = by_reference(m.f, force=True)
    assert resolve(good, **OPEN) is m.f
    other = module("ls_stale_too", "def f():\n    return 1\n")
    edit(other, "def f():\n    return 2\n")
    with pytest.raises(StaleSource, match="ls_stale_too:f.*edited"):
        resolve({**good, "module": "ls_stale_too"}, **OPEN)
