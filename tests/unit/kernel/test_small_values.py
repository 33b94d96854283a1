"""A save reuses the pickles of unchanged small values, and has the same bytes as one that does not."""

import gc
import random
import weakref

import pytest

from lakeshore.cells.parcel import Packer
from lakeshore.kernel.saving.packing import Crashes, WholePacker, WholeTable
from lakeshore.kernel.saving.secrets import Secrets

START = """
a, b, c, n = [1, [2.5]], [[], []], {'k': (1, [])}, 1
def f(x: int, seen=[], *, k=1): return x + n
g = lambda: 0
"""
CHANGES = """
a.append(len(a))
a[0] = True
a[0] = 1.0
a[0] = float(len(a)) / 3
a[0] = float('nan')
a[0] = __import__('math').nan
a[1].append('x')
a.append(a)
a = [0, []]
alias = a
b[0] = a[1]
b[1] = b[0]
b = [[], []]
b = [[[]], f]
c['k'][1].append(None)
c['other'] = c.pop('other', 0) + 1
c['k'] = c.pop('k')
c = {'k': (1, a)}
holder = __import__('argparse').Namespace(a=a, f=f)
holder = __import__('argparse').Namespace(); holder.__dict__ = c
holder = alias = rows = None
rows = [[i] for i in range(1500)] + [a]
rows = tuple(range(100)); b[0] = rows
n = 'text ' * len(a)
f.__defaults__[0].append(1)
f.__defaults__ = (a,)
f.__kwdefaults__['k'] += 1
f.__annotations__['x'] = str
f.__doc__ = str(len(a))
f.__name__ += 'x'
f.calls = len(a)
g.__code__ = (lambda: 1).__code__
def f(x: float, seen=[], *, k=2): return x - n
""".strip().splitlines()


class Session:
    def __init__(self, folder):
        self.namespace = {"__name__": "__main__"}
        self.crashes = Crashes(folder / "crashes")
        self.secrets = Secrets()
        self.pickled = {}

    def save_after(self, code, *, reuses=True):
        exec(code, self.namespace)
        values = {name: value for name, value in self.namespace.items() if not name.startswith("__")}
        table = WholeTable(self.namespace, ())
        packer = WholePacker(table, self.crashes, self.secrets, (), self.pickled if reuses else None)
        parcel = packer.pack_all(values)
        return b"".join(parcel.parts), parcel.records, parcel.renumbered, list(map(id, table.objects))


@pytest.fixture
def session(tmp_path):
    session = Session(tmp_path)
    session.save_after(START)
    return session


@pytest.mark.slow
@pytest.mark.variants("0")
@pytest.mark.parametrize("seed", range(10))
def test_no_change_is_missed(seed, session):
    for change in CHANGES:
        session.save_after(START)
        assert session.save_after(change) == session.save_after("", reuses=False), change
    for change in random.Random(seed).choices(CHANGES, k=100):
        assert session.save_after(change) == session.save_after("", reuses=False), change


def test_only_changed_values_are_pickled_again(session, monkeypatch):
    names = []
    append = Packer._append
    monkeypatch.setattr(Packer, "_append", lambda *args: names.append(args[2]) or append(*args))
    session.save_after("a[1].append(3)")
    assert names == ["a"]


def test_a_deleted_function_is_not_kept_alive(session):
    function = weakref.ref(session.namespace.pop("g"))
    gc.collect()
    assert function() is None


@pytest.mark.parametrize("is_inherited", [False, True])
def test_a_text_that_turns_out_to_be_a_credential_is_left_out(is_inherited, session, monkeypatch):
    text = "dummy-4f9Qz81LmX07aTb2Kc"
    assert text.encode() in session.save_after(f"texts = [{text!r}]")[0]
    monkeypatch.setenv("SERVICE_TOKEN", text)
    if is_inherited:
        session.secrets = Secrets()
    session.secrets.recording(lambda: text)()
    saved = session.save_after("")
    assert text.encode() not in saved[0]
    assert saved == session.save_after("", reuses=False)
