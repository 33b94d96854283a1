"""How a function is serialized, and what a worker refuses to load."""

import functools
import hashlib
import os
import pickle
import shutil
import subprocess
import sys
import textwrap
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest

import lakeshore
from lakeshore import NotImportable, PickleRefused, RuntimeMismatch, TransportError, thunk, udf, wire
from lakeshore.functions.source import annotations_of
from lakeshore.functions.transport import describe, resolve


def back(fn):
    return resolve(describe(fn), **OPEN)


def as_reference(fn, *args):
    return thunk(fn, *args).with_options(transport="ref").__envelope__(id="job").fn


OPEN = {"registry": {}, "allow_pickled": True, "runtime_policy": "minor", "trusted": True}


def make_local():
    def local():
        return "local"

    return local


local = make_local()


@pytest.mark.parametrize(
    "fn", [local, lambda: 1, [].append, "x".join], ids=["local", "lambda", "method", "str"]
)
def test_a_local_function_is_sent_by_value(fn):
    assert describe(fn)["kind"] == "pickle"
    if fn is local:
        assert back(fn)() == "local"


def test_a_function_of_a_module_that_is_not_installed_is_sent_by_value(module):
    m = module("ls_neighbour", "def f(): return 'f'\n")
    assert describe(m.f)["kind"] == "pickle"
    assert back(m.f)() == "f"
    assert as_reference(m.f)["module"] == "ls_neighbour"


def test_transport_ref_sends_by_reference():
    assert as_reference(textwrap.dedent, "")["qualname"] == "dedent"
    with pytest.raises(TransportError, match="lambda.*transport='pickle'"):
        as_reference(lambda: 1)


def test_a_described_function_has_the_fields_of_the_wire():
    ref, value = describe(textwrap.dedent), describe(local)
    assert set(ref) == {"kind", "module", "qualname", "src_hash"}
    assert value.keys() >= {"kind", "blob", "hash", "source", "qualname", "where", "runtime"}
    assert value["hash"] == f"sha256:{hashlib.sha256(value['blob']).hexdigest()}"
    assert value["source"] == '    def local():\n        return "local"\n'
    assert value["where"].startswith("make_local.<locals>.local (functions/test_transport.py:")
    assert set(value["runtime"]) == {"python", "impl", "cloudpickle", "pickle_protocol", "platform"}
    assert pickle.loads(value["blob"])() == "local"


@pytest.mark.parametrize("kind", ["site-packages", "target", "archive"])
def test_a_package_is_installed_at_any_location(tmp_path, kind):
    """As with ``uv run --with``, PYTHONPATH, ``pip install --target`` and a zip file on the path."""
    folder = tmp_path / kind
    (folder / "ls_layer-1.0.dist-info").mkdir(parents=True)
    (folder / "ls_layer-1.0.dist-info" / "RECORD").write_text("ls_layer.py,,\n")
    (folder / "ls_layer.py").write_text("import threading\nlock = threading.Lock()\ndef f(): return lock\n")
    if kind == "archive":
        shutil.make_archive(str(folder), "zip", folder)
        folder = folder.with_suffix(".zip")
    code = """if True:
        import ls_layer
        from lakeshore.functions.transport import describe
        print(describe(ls_layer.f)["kind"], describe(lambda: ls_layer.f())["kind"])
    """
    env = {**os.environ, "PYTHONPATH": str(folder)}
    done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["ref", "pickle"], done.stderr


def test_a_module_that_is_not_installed_is_sent_by_value(module, tmp_path):
    m = module("ls_helpers", """
        import math
        FACTOR = 3
        class Thing:
            def __init__(self, v): self.v = v
        def scale(x): return Thing(x * FACTOR)
        """)  # fmt: skip
    scale = m.scale

    def job(x):
        return [scale(x).v, m.scale(x).v, isinstance(m.Thing(1), m.Thing), m.math.floor(1.5)]

    described = describe(job)
    (tmp_path / "blob").write_bytes(wire.pack(described))
    code = """if True:
        import sys
        from lakeshore import wire
        from lakeshore.functions.transport import resolve
        fn = wire.unpack(open(sys.argv[1], "rb").read())
        f = resolve(fn, registry={}, allow_pickled=True, runtime_policy="strict", trusted=True)
        assert "ls_helpers" not in sys.modules
        print(f(2))
    """
    out = subprocess.run([sys.executable, "-c", code, str(tmp_path / "blob")], capture_output=True, text=True)
    assert out.stdout == "[6, 6, True, 1]\n", out.stderr


class Bomb:
    """Unpickling it would be seen."""

    went_off = False

    def __reduce__(self):
        return setattr, (Bomb, "went_off", True)


def bomb():
    blob = pickle.dumps(Bomb())
    stamp = describe(lambda: 1)["runtime"]
    digest = f"sha256:{hashlib.sha256(blob).hexdigest()}"
    return {"kind": "pickle", "blob": blob, "hash": digest, "qualname": "bomb", "runtime": dict(stamp)}


def test_a_refused_pickle_is_not_loaded():
    with pytest.raises(PickleRefused, match=r"'bomb'.*--allow-pickled.*allow_pickled=True"):
        resolve(bomb(), **{**OPEN, "allow_pickled": False})
    assert not Bomb.went_off


def mismatch(**stamp):
    fn = bomb()
    fn["runtime"].update(stamp)
    return fn


MINE = ".".join(map(str, sys.version_info[:3]))
SAME_MINOR = ".".join(map(str, sys.version_info[:2])) + ".99"
NEXT_MINOR = f"3.{sys.version_info[1] + 1}.0"


@pytest.mark.parametrize(
    ("stamp", "policy"),
    [
        ({"python": "3.7.1"}, "minor"),
        ({"python": NEXT_MINOR}, "minor"),
        ({"python": SAME_MINOR}, "strict"),
        ({"python": None}, "minor"),
        ({"impl": "pypy"}, "minor"),
        ({"cloudpickle": "1.6.0"}, "minor"),
        ({"cloudpickle": "3.0.99"}, "strict"),
        ({"pickle_protocol": 6}, "minor"),
    ],
    ids=str,
)
def test_a_pickle_of_another_runtime_is_not_loaded(stamp, policy):
    with pytest.raises(RuntimeMismatch) as caught:
        resolve(mismatch(**stamp), **{**OPEN, "runtime_policy": policy})
    (key, theirs), text = next(iter(stamp.items())), str(caught.value)
    assert str(theirs) in text
    if key == "python":
        assert MINE in text
    assert not Bomb.went_off


@pytest.mark.parametrize(
    ("stamp", "policy"),
    [
        ({"python": SAME_MINOR}, "minor"),
        ({"cloudpickle": "3.0.99"}, "minor"),
        ({"python": "2.7"}, "off"),
        ({}, "strict"),
        ({"impl": "CPython"}, "strict"),
    ],
    ids=str,
)
def test_a_pickle_of_a_matching_runtime_is_loaded(stamp, policy):
    fn = describe(lambda: 5)
    fn["runtime"].update(stamp)
    assert resolve(fn, **{**OPEN, "runtime_policy": policy})() == 5


def test_a_missing_runtime_or_wrong_hash_is_refused():
    with pytest.raises(RuntimeMismatch):
        resolve({**bomb(), "runtime": None}, **OPEN)
    with pytest.raises(TransportError, match="hash"):
        resolve({**bomb(), "hash": "sha256:0"}, **OPEN)
    with pytest.raises(TransportError, match="hash"):
        resolve({**bomb(), "blob": "text"}, **OPEN)
    assert not Bomb.went_off


def test_the_registry_replaces_references_and_pickles():
    def mine():
        return "mine"

    shut = {"allow_pickled": False, "runtime_policy": "strict", "trusted": False}
    for registry in ({"nowhere:f": mine}, {"f": mine}, {"f": udf(queue="q")(mine)}):
        fn = {"kind": "ref", "module": "nowhere", "qualname": "f", "src_hash": "sha256:0"}
        assert resolve(fn, registry=registry, **shut) is mine
    assert resolve({**bomb(), "qualname": "f"}, registry={"f": mine}, **shut) is mine
    # The arguments are in the pickle, so the registry's function would not receive them.
    with pytest.raises(PickleRefused):
        resolve({**bomb(), "qualname": "f", "bound": True}, registry={"f": mine}, **shut)
    assert not Bomb.went_off


def test_a_malformed_function_is_refused():
    with pytest.raises(TransportError, match="'wasm'"):
        resolve({"kind": "wasm"}, **OPEN)
    blob = pickle.dumps(3)
    fn = {**bomb(), "blob": blob, "hash": f"sha256:{hashlib.sha256(blob).hexdigest()}"}
    with pytest.raises(TransportError, match="'bomb'.* int"):
        resolve(fn, **OPEN)
    blob = b"cno_such_module\nf\n."
    fn = {**fn, "blob": blob, "hash": f"sha256:{hashlib.sha256(blob).hexdigest()}"}
    with pytest.raises(NotImportable, match="no_such_module"):
        resolve(fn, **OPEN)


def make_live():
    class Live:
        seen = 0

        def bump(self):
            type(self).seen += 1
            return type(self)

    return Live


def test_loading_a_pickle_changes_no_class_of_this_process():
    Live = make_live()
    thing = Live()

    def job():
        assert isinstance(thing, Live)
        return thing.bump()

    described = describe(job)
    Live.seen = 40
    for _ in range(2):
        loaded = resolve(described, **OPEN)()
        assert loaded is not Live
        assert loaded.seen == 1
    assert Live.seen == 40


def test_a_plain_cloudpickle_changes_no_class_either():
    cloudpickle = pytest.importorskip("cloudpickle")
    Live = make_live()
    blob = cloudpickle.dumps(lambda: Live)
    fn = {**bomb(), "blob": blob, "hash": f"sha256:{hashlib.sha256(blob).hexdigest()}"}
    assert resolve(fn, **OPEN)() is not Live


def test_describing_a_class_does_not_register_it_again(module, monkeypatch):
    m = module(
        "ls_plugins", "class Base:\n    known = []\n    def __init_subclass__(cls): Base.known.append(cls)\n"
    )
    monkeypatch.setitem(lakeshore.analysis.modules._installed, ("ls_plugins", m.__file__), True)

    class Plug(m.Base):
        pass

    described = describe(lambda: Plug())
    assert m.Base.known == [Plug]
    resolve(described, **OPEN)
    assert [cls.__name__ for cls in m.Base.known] == ["Plug", "Plug"]


def test_a_class_keeps_its_annotations():
    class Node:
        next: "Node"
        count: int

    def hints():
        return list(Node.__annotations__), Node.__annotations__["count"]

    assert back(hints)() == (["next", "count"], int)


def test_a_partial_method_is_sent_by_value():
    class Box:
        def add(self, a, *, b):
            return a + b

        six = functools.partialmethod(add, 5, b=1)

    assert back(lambda: Box().six())() == 6


def test_a_module_by_value_may_have_a_type_variable(module):
    m = module("ls_generic", "import typing\nT = typing.TypeVar('T')\nclass Box(typing.Generic[T]): pass")
    assert back(lambda: m.Box.__parameters__ == (m.T,))()


@pytest.mark.skipif(sys.version_info < (3, 14), reason="Python evaluates annotations at once")
def test_annotations_may_name_what_does_not_exist(module):
    text = """
    import functools
    class Node:
        next: Missing
    def plain(x: Missing | None, node: Node) -> Missing.real:
        return x, Node
    @functools.wraps(plain)
    def wrapper(*args):
        return plain(*args)
    """
    m = module("ls_lazy", text)
    hints = {"x": "Missing | None", "node": "Node", "return": "Missing.real"}
    for fn in (m.plain, m.wrapper):
        loaded = back(fn)
        assert annotations_of(loaded(1, 2)[1]) == {"next": "Missing"}
        assert annotations_of(loaded) == hints
        with pytest.raises(TypeError, match=r"\(x: Missing \| None"):
            thunk(fn, 1)
    m.Missing = int  # it is defined later
    assert m.plain.__annotations__["x"] == int | None


def test_an_edited_function_changes_only_later_submits():
    box = {}
    exec("def f(): return 1", box)
    first = thunk(box["f"]).__envelope__(id="a")
    exec("def f(): return 2", box)
    second = thunk(box["f"]).__envelope__(id="b")
    assert [resolve(e.fn, **OPEN)() for e in (first, second)] == [1, 2]


def test_functions_are_described_and_loaded_in_many_threads():
    Live = make_live()
    with ThreadPoolExecutor(4) as pool:
        copies = list(pool.map(lambda _: back(lambda: (Live, Live().bump()))()[0], range(80)))
    assert Live not in copies


def test_a_traceback_shows_the_users_own_lines():
    def job():
        x = 0
        return 1 / x  # the line that fails

    loaded = back(job)
    try:
        loaded()
    except ZeroDivisionError as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
    assert frame.line == "return 1 / x  # the line that fails"
    assert frame.filename == "<lakeshore job functions/test_transport.py>"
    assert frame.lineno == job.__code__.co_firstlineno + 2


def test_malformed_sources_are_ignored():
    fn = describe(lambda: 1)
    fn["sources"] = [
        ["/etc/passwd", 1, "x"],
        ["<lakeshore x y>", 10**12, "x"],
        [1, 2],
        "no",
        ["<lakeshore x>", 0, "x"],
    ]
    assert resolve(fn, **OPEN)() == 1


CHANGES = """
counted, kept = 0, []

def constant(by: int = 1):
    global counted
    counted += by
    return counted

def attribute():
    attribute.calls = getattr(attribute, "calls", 0) + 1
    return attribute.calls

def default(to=[]):
    to.append(1)
    return len(to)

def shared():
    kept.append(1)
    return len(kept)
"""


@pytest.mark.parametrize("name", ["constant", "attribute", "default", "shared"])
def test_a_function_that_is_loaded_again_keeps_no_change(module, name):
    described = describe(getattr(module("ls_changes", CHANGES), name))
    assert described["kind"] == "pickle"
    loaded = [resolve(described, **OPEN) for _ in range(3)]
    assert [function() for function in loaded] == [1, 1, 1]
    assert resolve(described, **OPEN)() == 1
