"""A study reuses a result only where everything that the task uses is the same."""

from __future__ import annotations

import importlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import joblib
import numpy as np
import pytest
from support.editable import Editable

from lakeshore import SyncQueue


def study(q: SyncQueue, *tasks: Any) -> Any:
    with joblib.parallel_config("lakeshore", queue=q, study="s"):
        return joblib.Parallel(timeout=60)(joblib.delayed(function)(*args) for function, *args in tasks)


def cell(source: str) -> Any:
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(source, names)
    return names["f"]


IMPORTS = """
import array, cmath, collections, dataclasses, datetime, enum, math, operator, random, types
import numpy as np, pandas as pd, scipy.sparse

class Color(enum.Enum):
    a, b, c = 1, 2, 3

@dataclasses.dataclass(frozen=True)
class Point:
    name: str

class Model:
    def __init__(self, weight):
        self.weight = weight

    def __repr__(self):
        return str(self.weight)
"""
GLOBALS = [
    "{(@, 'x'), (5, 'y')}",
    "{Color(@), Color.c}",
    "{Point('@'), Point('x'), Point('y')}",
    "{frozenset({'@', 'x'}), frozenset({'y'})}",
    "collections.deque([@])",
    "collections.UserDict(a=@)",
    "collections.ChainMap({'a': @})",
    "types.MappingProxyType({'a': @})",
    "scipy.sparse.csr_array([[@, 0]])",
    "array.array('i', [@])",
    "bytearray([@])",
    "slice(@)",
    "np.dtype('i@')",
    "datetime.time(@)",
    "pd.Period('200@')",
    "pd.DataFrame({'a': ['@'], 'b': [1.5]})",
    "([1], (1,))[@ - 1]",
    "(1, 1.0)[@ - 1]",
    "collections.namedtuple('T', 'a@')(0)",
    "(math, cmath)[@ - 1].sqrt",
    "operator.itemgetter(@)",
    "np.ma.array(np.zeros(3, 'u1'), mask=np.arange(3) < @)",
    "np.ma.array(np.zeros(2_000_000, 'u1'), mask=np.arange(2_000_000) == @)",
    "Model(@)",
    "random.Random(@).random",
    "np.random.default_rng(@)",
]


def uses(value: str, n: int) -> Any:
    return cell(f"{IMPORTS}\nVALUE = {value.replace('@', str(n))}\ndef f(): return VALUE is None")


@pytest.mark.slow
@pytest.mark.parametrize("value", GLOBALS)
def test_a_changed_global_runs_the_task_again(q: SyncQueue, value: str) -> None:
    for n, jobs in ((1, 1), (2, 2), (1, 2)):
        study(q, (uses(value, n),))
        assert q.count("succeeded") == jobs


@pytest.mark.slow
def test_the_identity_is_the_same_in_each_process() -> None:
    values = ", ".join(GLOBALS).replace("@", "1")
    script = f"""{IMPORTS}
from lakeshore.cell_jobs.reuse.studies import TaskIdentity
for VALUE in [{values}]:
    print(TaskIdentity(lambda: VALUE, {{}}).digest)
"""
    first, second = (
        subprocess.check_output([sys.executable, "-c", script], env={**os.environ, "PYTHONHASHSEED": seed})
        for seed in ("1", "2")
    )
    assert dict(zip(first.split(), GLOBALS, strict=True)) == dict(zip(second.split(), GLOBALS, strict=True))


def test_the_state_of_a_global_generator_counts(q: SyncQueue) -> None:
    draws = [
        study(q, (cell(f"from random import random, seed\nseed({n})\nf = lambda: random()"),)) for n in "121"
    ]
    assert draws[0] == draws[2] != draws[1]


@pytest.mark.parametrize("module", ["random", "numpy.random"])
def test_a_task_that_sets_a_seed_draws_from_the_global_generator(q: SyncQueue, module: str) -> None:
    set_up = f"import {module} as r\nfrom {module} import random\nr.seed(2)\n"
    task = cell(set_up + "f = lambda: (r.seed(1), random())[1]")
    assert study(q, (task,)) == [task()]


def test_a_task_that_sets_a_state_draws_from_the_global_generator(q: SyncQueue) -> None:
    set_up = "import random as r\nfrom random import random\nstate = r.Random(1).getstate()\nr.seed(2)\n"
    task = cell(set_up + "f = lambda: (r.setstate(state), random())[1]")
    assert study(q, (task,)) == [task()]


def test_an_array_may_change_between_two_tasks(q: SyncQueue) -> None:
    array = np.zeros(300_000)
    for values in ((0, 1), (0, 2)):
        with joblib.parallel_config("lakeshore", queue=q, study="s"), joblib.Parallel() as parallel:
            for value in values:
                array[0] = value
                assert parallel([joblib.delayed(np.max)(array)]) == [value]


@pytest.fixture
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Writes the user's modules, as for a new kernel."""
    (tmp_path / "code" / "own_scores").mkdir(parents=True)
    monkeypatch.syspath_prepend(tmp_path / "code")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(**sources: str) -> None:
        for name, source in sources.items():
            (tmp_path / "code" / "own_scores" / f"{name}.py").write_text(source)
        for name in [name for name in sys.modules if name.startswith("own_scores")]:
            del sys.modules[name]
        importlib.invalidate_caches()

    yield write
    write()


@pytest.mark.parametrize("worker", ["q", pytest.param("elsewhere", marks=pytest.mark.slow)])
def test_a_module_that_a_task_imports_counts(
    request: pytest.FixtureRequest, worker: str, modules: Any
) -> None:
    q = request.getfixturevalue(worker)
    f = cell("def f():\n    from own_scores import outer\n    return outer.score()")
    outer = "def score():\n    from .inner import VALUE\n    return VALUE"
    for value in (1, 2, 1):
        modules(__init__="", outer=outer, inner=f"VALUE = {value}")
        assert study(q, (f,)) == [value]
    assert q.count("succeeded") == 2


@pytest.mark.slow
def test_the_source_of_an_editable_package_counts(tmp_path: Path) -> None:
    (tmp_path / "scores-1.dist-info").mkdir()
    (tmp_path / "scores-1.dist-info" / "RECORD").touch()  # so the folder holds installed packages
    (tmp_path / "scores").mkdir()
    (tmp_path / "scores" / "__init__.py").write_text("def f():\n    from . import inner\n    return inner.N")
    script = (
        "import scores, lakeshore.cell_jobs.reuse.studies as it; print(it.TaskIdentity(scores.f, {}).digest)"
    )
    digests = []
    for value in (1, 2, 1):
        (tmp_path / "scores" / "inner.py").write_text(f"N = {value}")
        path = os.pathsep.join([str(tmp_path), *sys.path])
        digests += [
            subprocess.check_output([sys.executable, "-c", script], env={**os.environ, "PYTHONPATH": path})
        ]
    assert digests[0] == digests[2] != digests[1]


@pytest.mark.slow
def test_a_file_that_a_task_has_read_counts(
    q: SyncQueue, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def read(folder: Path, name: str) -> str:
        with (folder / "log").open("a") as log:
            log.write(name)
        return (folder / f"{name}.txt").read_text()

    (tmp_path / "b.txt").write_text("b")
    for text in "1213":
        (tmp_path / "a.txt").write_text(text)
        assert study(q, (read, tmp_path, "a"), (read, tmp_path, "b")) == [text, "b"]
    assert (tmp_path / "log").read_text() == "abaa"
    assert [line.split()[2] for line in capsys.readouterr().out.splitlines()] == ["1", "2", "1"]


def test_a_relative_path_counts_with_its_folder(
    q: SyncQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        Path("data1").write_text(name)
        assert study(q, (lambda n: Path(f"data{n}").read_text(), 1)) == [name]


def test_an_environment_variable_that_a_task_names_counts(
    q: SyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    for unit in ("km", "mi"):
        monkeypatch.setenv("UNIT", unit)
        assert study(q, (lambda: os.environ["UNIT"],)) == [unit]


def test_what_cannot_be_identified_runs_each_time(
    q: SyncQueue, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = np.memmap(tmp_path / "out", "f8", "w+", shape=1)
    for _ in range(2):
        out[0] = 0
        study(q, (lambda out: out.fill(1), out), (lambda name: importlib.import_module(name).pi, "math"))
        assert out[0] == 1
    assert q.count("succeeded") == 4
    printed = capsys.readouterr().err
    assert re.search("1 of 2 .*memmap", printed)
    assert re.search("1 of 2 .*import_module", printed)


def test_a_parquet_file_that_is_opened_in_c_counts(
    q: SyncQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pd = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    monkeypatch.chdir(tmp_path)
    f = cell("def f(n):\n    import pandas\n    return int(pandas.read_parquet(f'part{n}.parquet').a.sum())")
    for value in (1, 2):
        pd.DataFrame({"a": [value]}).to_parquet("part0.parquet")
        assert study(q, (f, 0)) == study(q, (f, 0)) == [value]
    assert q.count("succeeded") == 2


@pytest.mark.slow
def test_a_result_of_a_worker_without_the_programs_variable_is_not_reused(
    elsewhere: SyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OWN_DATASET", "b")
    f = cell("def f():\n    import os\n    return os.environ.get('OWN_DATASET')")
    assert study(elsewhere, (f,)) == study(elsewhere, (f,)) == [None]
    assert elsewhere.count("succeeded") == 2


@pytest.mark.slow
def test_the_state_and_the_loaded_version_of_an_editable_package_count(tmp_path: Path) -> None:
    lab = Editable(tmp_path)
    lab.write("__init__.py", "N = 1\ndef f():\n    return N\n")
    script = """import importlib, lab, lakeshore.cell_jobs.reuse.studies as it
for step in "", "lab.N = 2", "lab.N = 1", "open(lab.__file__, 'a').write('N = 3')", "importlib.reload(lab)":
    exec(step)
    print(it.TaskIdentity(lab.f, {}).digest)"""
    digests = subprocess.check_output([lab.python, "-c", script]).split()
    assert list(map(digests.index, digests)) == [0, 1, 0, 3, 4]
