"""Jobs of notebook cells: modules, edits between two submits, unusual cells, and refusals."""

import pytest
from integration.notebooks.notebook_cases import Cases, run_cases

MODULES = {
    "helper_m.py": """
        K = 10
        class Box:
            def __init__(self, n): self.n = n
        def f(x): return x + K
    """,
    "pkg_m/__init__.py": "from .base import B",
    "pkg_m/base.py": "B = 2",
    "pkg_m/sub.py": "from . import B\ndef g(x): return x * B",
    "udf_m.py": "from lakeshore import udf\n@udf\ndef half(x): return x / 2",
}

# Cells -> the value of `job(*args)`, or of each id in OUT. The worker lacks the notebook's modules.
CALLS = {
    "a module": (11, ["import helper_m", "def job(): return helper_m.f(1)"]),
    "a name of a module": (11, ["from helper_m import f", "def job(): return f(1)"]),
    "a module's function as the job": (11, ["from helper_m import f as job\nargs = (1,)"]),
    "a module's class": (
        [4, True],
        ["from helper_m import Box", "def job(b): return [b.n, type(b) is Box]\nargs = (Box(4),)"],
    ),
    "a subclass of it": (
        7,
        ["class Sub(Box):\n    def __init__(self): super().__init__(7)", "def job(): return Sub().n"],
    ),
    "a relative import": (4, ["from pkg_m.sub import g", "def job(): return g(2)"]),
    "a package by its dots": (4, ["import pkg_m.sub", "def job(): return pkg_m.sub.g(2)"]),
    "a module's udf": (2.0, ["from udf_m import half", "def job(): return half(4)"]),
    "a module as default": (11, ["def job(m=helper_m): return m.f(1)"]),
    "a module patched by a cell": (21, ["helper_m.K = 20", "def job(): return helper_m.f(1)"]),
    "a metaclass, slots and a descriptor": (
        ["a", 2, "unset"],
        [
            """
            class Meta(type):
                def __new__(m, n, b, d): return super().__new__(m, n, b, {**d, 'tag': n.lower()})
            class D:
                def __set_name__(self, o, n): self.n = '_' + n
                def __get__(self, o, t=None): return getattr(o, self.n, 'unset')
                def __set__(self, o, v): setattr(o, self.n, v)
            class A(metaclass=Meta):
                __slots__ = ('_b',)
                b = D()
            """,
            "s = A(); s.b = 2\ndef job(): return [A.tag, s.b, A().b]",
        ],
    ),
    "frozen slots": (
        [2, 4, "FrozenInstanceError"],
        [
            """
            from dataclasses import dataclass, replace
            @dataclass(frozen=True, slots=True)
            class P:
                x: int = 3
                y: int = 4
            p = P(1)
            def job():
                q = replace(p, x=2)
                try: q.x = 5
                except Exception as e: return [q.x, q.y, type(e).__name__]
            """
        ],
    ),
    "a class's state begins anew with each job": (
        [1, 1, 1],
        [
            "from lakeshore import SyncQueue, thunk\nq = SyncQueue('gpu')\nclass C: n = 0",
            "def job():\n    C.n += 1\n    return C.n\nOUT = [q.submit(thunk(job)) for _ in range(3)]",
        ],
    ),
    "a class changed between two submits": (
        [[0, None], [5, "new"], [5, None]],
        [
            "class C: n = 0\ndef job(): return [C.n, getattr(C, 'm', None)]\na = q.submit(thunk(job))",
            "C.n = 5; C.m = 'new'\nb = q.submit(thunk(job))",
            "del C.m\nOUT = [a, b, q.submit(thunk(job))]",
        ],
    ),
    "an enum defined again": (
        [[True, 1], [False, 2]],
        [
            """
            import enum
            class E(enum.Enum): A = 1
            old = E.A
            def job(): return [old is E.A, E.A.value]
            a = q.submit(thunk(job))
            """,
            "class E(enum.Enum): A = 2\nOUT = [a, q.submit(thunk(job))]",
        ],
    ),
    "globals edited between two submits": (
        [[1, [1]], [20, [2]], [20, [2]]],
        [
            """
            K = 1; L = []
            def h(): return K
            def job():
                L.append(K)
                return [h(), list(L)]
            a = q.submit(thunk(job))
            """,
            "K = 2\ndef h(): return K * 10\nOUT = [a, q.submit(thunk(job)), q.submit(thunk(job))]",
        ],
    ),
}

# Cells, one of them a %%lakeshore cell -> the value of each job that it submitted; None: refused.
MAGICS = {
    "blank lines before": (3, ["%%lakeshore submit gpu\n\n\n# c\ndef job(): return 3"]),
    "a comment on the magic's line": (3, ["%%lakeshore submit gpu  # it's my job\ndef job(): return 3"]),
    "a cell cut out of a block": (3, ["%%lakeshore submit gpu\n\n    def job():\n        return 3"]),
    "statements cut out of a block": (4, ["%%lakeshore submit gpu --cell\n    x = 2\n    x * 2"]),
    "flags before the queue": (3, ["%%lakeshore submit --quiet gpu\ndef job(): return 3"]),
    "braces in an argument": ({"a": 1}, ['%%lakeshore submit gpu -a d={"a":1}\ndef job(d): return d']),
    "magics inside a string": (
        3,
        ["%%lakeshore submit gpu\ndef job():\n    return len('''\n%time x\n!ls'''.splitlines())"],
    ),
    "braces and dollars in the body": ("{a} $b", ["%%lakeshore submit gpu\ndef job(): return '{a} $b'"]),
    "lines that end as on Windows": (1, ["%%lakeshore submit gpu\r\ndef job():\r\n    return 1\r\n"]),
    "a line that goes on": (3, ["%%lakeshore submit gpu\ndef job():\n    return 1 + \\\n        2"]),
    "names beyond ASCII": ("πé", ["%%lakeshore submit gpu\ndef jöb(ñ='é'): return 'π' + ñ"]),
    "annotations of no name": (
        1,
        ["%%lakeshore submit gpu\nfrom __future__ import annotations\ndef job(x: No = 1) -> Nope: return x"],
    ),
    "the last output": (11, ["5 + 5", "%%lakeshore submit gpu\ndef job(): return _ + 1"]),
    "names like flags": (
        7,
        ["gpu = 3; submit = 4", "%%lakeshore submit gpu\ndef job(): return gpu + submit"],
    ),
    "a module's main": (3, ["%%lakeshore submit gpu\nif __name__ == '__main__':\n    r = 3\nr"]),
    "an await": (5, ["import asyncio", "%%lakeshore submit gpu\nawait asyncio.sleep(0)\n5"]),
    "a fan-out": (
        [0, 1, 4],
        ["def sq(x): return x * x", "%%lakeshore submit gpu\n[sq(i) for i in range(3)]"],
    ),
    "a partial": (
        3,
        [
            "import functools\nadd1 = functools.partial(lambda a, b: a + b, 1)",
            "%%lakeshore submit gpu\nadd1(2)",
        ],
    ),
    "a list changed afterwards": (
        [1],
        ["L = [1]", "%%lakeshore submit gpu\ndef job(): return L", "L.append(2)"],
    ),
    "two jobs to choose from": (None, ["%%lakeshore submit gpu\ndef a(): return 1\ndef b(): return 2"]),
    "a flag misspelled": (None, ["%%lakeshore submit gpu --prioriti 3\ndef job(): return 1"]),
    "a command misspelled": (None, ["%%lakeshore sumbit gpu\ndef job(): return 1"]),
    "a queue of no name": (None, ["%%lakeshore submit $nosuch\ndef job(): return 1"]),
    "an argument missing": (None, ["%%lakeshore submit gpu\ndef job(n): return n"]),
    "an argument too many": (None, ["%%lakeshore submit gpu -a zz=1\ndef job(n=1): return n"]),
    "a global": (None, ["n = 0", "%%lakeshore submit gpu\ndef job():\n    global n\n    n += 1"]),
    "a call in a call": (None, ["def f(x): return x", "%%lakeshore submit gpu\nf(f(1))"]),
    "an open file": (
        None,
        ["fh = open('/dev/null')", "%%lakeshore submit gpu\ndef job(): return fh.name", "fh.close()"],
    ),
}

CASES = CALLS | MAGICS
REFUSED = [name for name, (value, _) in CASES.items() if value is None]


@pytest.fixture(scope="module")
def ran(tmp_path_factory):
    cases = Cases()
    for name, (value, cells) in CASES.items():
        cases.works(name, value, *cells)
    with run_cases(tmp_path_factory.mktemp("cells"), cases, modules=MODULES, isolation="process") as ran:
        yield ran


def result(q, ids):
    return [result(q, id) for id in ids] if isinstance(ids, list) else q.result(ids, timeout=60)


@pytest.mark.quick
@pytest.mark.parametrize("name", [name for name in CASES if name not in REFUSED])
def test_the_job_returns_its_value(ran, name):
    answers, q = ran
    assert "id" in answers[name], answers[name]
    assert result(q, answers[name]["id"]) == CASES[name][0]


@pytest.mark.parametrize("name", REFUSED)
def test_an_impossible_cell_is_refused_in_one_line(ran, name):
    answer = ran[0][name]
    assert answer.get("error") in ("UsageError", "CaptureError"), answer
    assert len(answer["message"]) > 20 and "\n" not in answer["message"]


def test_refused_cells_store_no_job(ran):
    answers, q = ran
    groups = [answer.get("id", []) for answer in answers.values()]
    submitted = {id for group in groups for id in (group if isinstance(group, list) else [group])}
    assert {row["id"] for row in q.invocations(limit=500)} == submitted
