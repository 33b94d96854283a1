"""The joblib backend: scikit-learn gives the same results on a queue, and a study reuses finished tasks."""

from __future__ import annotations

import contextlib
import linecache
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
from sklearn.datasets import make_classification
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV, RandomizedSearchCV, cross_val_score
from sklearn.pipeline import make_pipeline
from sklearn.svm import SVC
from support import postgres_server
from support.waiting import wait_until
from unit.planes_http.real_server import RealServer
from unit.planes_http.scripted_server import TOKEN

import lakeshore.joblib
from lakeshore import Dispatch, HttpDispatch, Plane, SyncQueue
from lakeshore.planes.default import open_postgres
from lakeshore.worker.loop import Worker

X, Y = make_classification(120, 6, random_state=0)


@pytest.fixture
def q(monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncQueue]:
    monkeypatch.setitem(Worker.__init__.__kwdefaults__, "claim_wait", 0.05)  # so that workers stop quickly
    with Dispatch(":memory:") as plane:
        q = SyncQueue("grid", dispatch=plane)
        with q.worker():
            yield q


def n_stored(q: SyncQueue) -> int:
    return len(q.plane.content_store.folder.names())


def reused(output: str) -> list[tuple[str, str]]:
    """Return the name of the study and the task counts from each line that reports reused tasks."""
    return re.findall(r"study '(.+)': (\d+ of \d+)", output)


def look(x: np.ndarray, i: int) -> tuple[int, float, bool]:
    return id(x), float(x[i].sum()), x.flags.writeable


def refuse(n: int, unless: Path | None = None) -> int:
    if n == 3 and not (unless and unless.exists()):
        raise ZeroDivisionError("three")
    return n


def refuse_or_wait(n: int, released: Path) -> None:
    refuse(n)
    wait_until(released.exists)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["import joblib, lakeshore", "import lakeshore, joblib, lakeshore.joblib"])
def test_the_backend_is_registered_in_either_import_order(order: str) -> None:
    code = f"{order}; joblib.parallel_config('lakeshore', queue='grid')"
    subprocess.run([sys.executable, "-c", code], check=True, env=os.environ)


def test_importing_lakeshore_does_not_import_joblib() -> None:
    lean = "import lakeshore, sys; assert 'joblib' not in sys.modules"
    subprocess.run([sys.executable, "-c", lean], check=True)


def test_an_unknown_option_is_refused() -> None:
    with pytest.raises(TypeError, match="'studdy'.*study"):
        joblib.parallel_config("lakeshore", queue="grid", studdy="svm-1")
    with pytest.raises(TypeError, match="queue=.*parallel_config"):
        joblib.Parallel(backend="lakeshore", queue="grid")([joblib.delayed(abs)(1)])


@pytest.mark.parametrize(
    "compute",
    [
        lambda: cross_val_score(LogisticRegression(), X, Y, cv=4),
        lambda: GridSearchCV(SVC(), {"C": [0.1, 1]}, cv=2).fit(X, Y).cv_results_["mean_test_score"],
        lambda: (
            RandomizedSearchCV(SVC(), {"C": [0.1, 1, 3]}, n_iter=2, cv=2, random_state=0)
            .fit(X, Y)
            .cv_results_["mean_test_score"]
        ),
        lambda: RandomForestClassifier(8, random_state=1).fit(X, Y).predict_proba(X),
    ],
    ids=["cross-validation", "grid", "random", "forest"],
)
def test_the_numbers_are_those_without_a_queue(q: SyncQueue, compute: Any) -> None:
    expected = compute()
    with joblib.parallel_config("lakeshore", queue=q):
        assert (compute() == expected).all()
    assert q.count("succeeded") >= 4


@pytest.mark.slow
@pytest.mark.parametrize("order", ["C", "F"])
def test_a_large_array_is_stored_once(q: SyncQueue, order: Any) -> None:
    array = np.asarray(np.random.default_rng(0).random((1000, 1000)), order=order)
    with joblib.parallel_config("lakeshore", queue=q):
        for _ in range(2):
            results = joblib.Parallel()(joblib.delayed(look)(array, i) for i in range(20))
            assert [total for _, total, _ in results] == [row.sum() for row in array[:20]]
        assert n_stored(q) == 1
        array[0] = 1  # another content is another array
        assert joblib.Parallel()([joblib.delayed(look)(array, 0)] * 2)[0][1:] == (1000.0, True)
        assert n_stored(q) == 2


@pytest.mark.slow
def test_a_study_continues_with_what_was_done(q: SyncQueue, capsys: pytest.CaptureFixture[str]) -> None:
    def search(*values: float) -> Any:
        with joblib.parallel_config("lakeshore", queue=q, study="svm-1"):
            return GridSearchCV(SVC(), {"C": list(values)}, cv=3).fit(X, Y).cv_results_["mean_test_score"]

    search(0.1, 1)
    assert capsys.readouterr().out == ""
    assert (
        search(0.1, 1, 10)
        == GridSearchCV(SVC(), {"C": [0.1, 1, 10]}, cv=3).fit(X, Y).cv_results_["mean_test_score"]
    ).all()
    assert reused(capsys.readouterr().out) == [("svm-1", "6 of 9")]
    assert q.count("succeeded") == 9


@pytest.mark.slow
def test_a_study_continues_in_another_process(tmp_path: Path) -> None:
    script = tmp_path / "search.py"
    script.write_text(SEARCH)
    outputs = [
        subprocess.run(
            [sys.executable, script],
            env={**os.environ, "LAKESHORE_HOME": str(tmp_path), "PYTHONHASHSEED": seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for seed in ("1", "2")
    ]
    assert list(map(reused, outputs)) == [[], [("svm", "4 of 4")]]


SEARCH = """
import joblib
import lakeshore
from sklearn.datasets import make_classification
from sklearn.model_selection import GridSearchCV
from sklearn.svm import SVC

X, y = make_classification(60, 6, random_state=0)

def score(model, X, y):
    return len({"a", "b", "c"}) * model.score(X, y)

class Named(SVC):
    names = {"x", "y", "z"}

if __name__ == "__main__":
    q = lakeshore.SyncQueue("grid")
    with q.worker(), joblib.parallel_config("lakeshore", queue=q, study="svm"):
        GridSearchCV(Named(), {"C": [0.1, 1]}, cv=2, scoring=score).fit(X, y)
"""


@pytest.mark.slow
def test_a_study_runs_an_edited_function_again(q: SyncQueue, capsys: pytest.CaptureFixture[str]) -> None:
    def run(factor: int) -> list[int]:
        with joblib.parallel_config("lakeshore", queue=q, study="s"):
            return joblib.Parallel()(joblib.delayed(lambda n: factor * n)(n) for n in range(3))  # type: ignore[no-any-return]

    assert [run(2), run(3), run(2)] == [[0, 2, 4], [0, 3, 6], [0, 2, 4]]
    assert reused(capsys.readouterr().out) == [("s", "3 of 3")]


EDITED = """
from sklearn.base import BaseEstimator, TransformerMixin

TOP = {top}

def clip(X):
    return X.clip(-TOP, TOP) {clip}

class Clip(TransformerMixin, BaseEstimator):
    def fit(self, X, y=None):
        return super().fit(X, y) if False else self

    def transform(self, X):
        return clip(X) {transform}

def score(model, X, y):
    return model.score(X, y) {score}
"""


@pytest.mark.slow
def test_a_study_runs_again_after_any_edit(q: SyncQueue, capsys: pytest.CaptureFixture[str]) -> None:
    def search(n: int, **edits: object) -> str:
        source, file = (
            EDITED.format(**{"top": 1, "clip": "", "transform": "", "score": "", **edits}),
            f"<{n}>",
        )
        linecache.cache[file] = (len(source), None, source.splitlines(True), file)
        names: dict[str, Any] = {"__name__": "__main__"}
        exec(compile(source, file, "exec"), names)
        pipe = make_pipeline(names["Clip"](), SVC())
        with joblib.parallel_config("lakeshore", queue=q, study="s"):
            cross_val_score(pipe, X, Y, cv=2, scoring=names["score"])
        return capsys.readouterr().out

    assert search(0) == ""
    assert reused(search(1)) == [("s", "2 of 2")]
    for n, part in enumerate(("clip", "transform", "score"), 2):
        assert search(n, **{part: "* 1"}) == "", part
    assert search(5, top=2) == ""


@pytest.mark.slow
def test_a_study_runs_what_failed_again(q: SyncQueue, tmp_path: Path) -> None:
    def run() -> Any:
        with joblib.parallel_config("lakeshore", queue=q, study="s"):
            return joblib.Parallel()(joblib.delayed(refuse)(n, tmp_path / "fixed") for n in range(5))

    with pytest.raises(ZeroDivisionError, match="three"):
        run()
    wait_until(lambda: q.count("succeeded") == 4)  # the others run on
    (tmp_path / "fixed").touch()
    assert run() == [0, 1, 2, 3, 4]
    assert q.count("succeeded") == 5


def test_an_error_cancels_the_other_tasks(q: SyncQueue, tmp_path: Path) -> None:
    released = tmp_path / "released"
    try:
        with joblib.parallel_config("lakeshore", queue=q), pytest.raises(ZeroDivisionError):
            joblib.Parallel()(joblib.delayed(refuse_or_wait)(n, released) for n in (3, *[0] * 19))
    finally:
        released.touch()
    wait_until(lambda: q.count("queued") == q.count("running") == 0)
    assert q.count("cancelled") > 0


@pytest.mark.slow
def test_one_job_at_a_time_runs_here(q: SyncQueue) -> None:
    with joblib.parallel_config("lakeshore", queue=q, n_jobs=1):
        assert joblib.Parallel()(joblib.delayed(refuse)(n) for n in range(3)) == [0, 1, 2]
    assert q.count("succeeded") == 0
    with pytest.raises(ValueError, match="n_jobs == 0"):
        lakeshore.joblib.Backend(q).effective_n_jobs(0)


@pytest.mark.parametrize("place", ["file", "postgres", "server"])
def test_it_works_on_every_plane(place: str, tmp_path: Path) -> None:
    array = np.random.default_rng(0).random((300, 1000))
    with contextlib.ExitStack() as open_ones:
        if place == "file":
            plane: Plane = Dispatch(tmp_path / "d.sqlite")
        elif place == "postgres":
            plane = open_postgres(postgres_server.shared_dsn(), f"joblib-{os.getpid()}")
        else:
            server = open_ones.enter_context(RealServer())
            plane = HttpDispatch(server.url, token=TOKEN)
        open_ones.callback(plane.close)
        q = SyncQueue("grid", dispatch=plane)
        with q.worker(allow_pickled=True), joblib.parallel_config("lakeshore", queue=q):
            results = joblib.Parallel()(joblib.delayed(look)(array, i) for i in range(6))
        assert [total for _, total, _ in results] == [row.sum() for row in array[:6]]


def study(q: SyncQueue, *tasks: Any) -> Any:
    with joblib.parallel_config("lakeshore", queue=q, study="s"):
        return joblib.Parallel(timeout=60)(joblib.delayed(function)(*args) for function, *args in tasks)


@pytest.mark.slow
def test_a_study_tells_lambdas_of_one_line_apart(q: SyncQueue) -> None:
    assert study(q, (lambda n: n + 1, 5), (lambda n: n * 2, 5)) == [6, 10]


USES = {
    "no source": "def f(): return @",
    "tuple": "SHAPE = (@, None)\ndef f(): return SHAPE[0]",
    "dict": "C = {'lr': [@]}\nC['self'] = C\nf = lambda: C['lr'][0]",
    "set": "C = {@}\nf = lambda: max(C)",
    "array": "import numpy\nC = numpy.array([@])\nf = lambda: int(C[0])",
    "table": "import pandas\nC = pandas.DataFrame({'lr': [@]})\nf = lambda: int(C.lr[0])",
    "options": "import argparse\nC = argparse.Namespace(lr=@)\nf = lambda: C.lr",
    "fields": "import dataclasses\nclass A: n: int\nC = dataclasses.dataclass(A)(@)\nf = lambda: C.n",
    "numpy number": "import numpy\nN = numpy.int64(@)\ndef f(): return int(N)",
    "path": "import pathlib\nP = pathlib.Path('@')\ndef f(): return int(P.name)",
    "builtin": "g = (min, max)[@ - 1]\ndef f(): return g(1, 2)",
    "ufunc": "import numpy as np\ng = (np.floor, np.ceil)[@ - 1]\ndef f(): return int(g(1.5))",
    "partial": "import functools\ng = functools.partial(abs, @)\ndef f(): return g()",
    "cached": "import functools\ng = functools.cache(lambda: @)\ndef f(): return g()",
    "udf": "import lakeshore\ndef g(): return @\ng = lakeshore.udf(g)\ndef f(): return g.fn()",
    "class data": "class A: sizes = (@,)\ndef f(): return A.sizes[0]",
    "enum": "import enum\nclass A(enum.Enum): a = @\ndef f(a=A.a): return a.value",
    "dataclass": "import dataclasses\nclass A: n: int = @\nA = dataclasses.dataclass(A)\nf = lambda: A().n",
    "property": "import functools\nclass A: n = functools.cached_property(lambda _: @)\nf = lambda: A().n",
    "module": "import types\nm = types.ModuleType('m')\nexec('g = lambda: @', vars(m))\nf = lambda: m.g()",
    "callable": "class A:\n function = abs\n def __call__(self): return @\nf = A()",
}


@pytest.mark.parametrize("use", USES)
def test_a_study_sees_an_edit_of_what_a_function_uses(q: SyncQueue, use: str) -> None:
    for n in (1, 2, 1):
        names: dict[str, Any] = {"__name__": "__main__"}
        exec(USES[use].replace("@", str(n)), names)
        assert study(q, (names["f"],)) == [n]
    assert q.count("succeeded") == 2


def test_a_study_takes_a_method_of_a_builtin(q: SyncQueue) -> None:
    assert study(q, (str.upper, "a"), ("a{}".format, "b")) == ["A", "ab"]


def test_a_study_sees_the_settings_of_scikit_learn(q: SyncQueue) -> None:
    from sklearn import config_context, get_config
    from sklearn.utils.parallel import Parallel, delayed

    for output in ("default", "pandas"):
        with config_context(transform_output=output), joblib.parallel_config("lakeshore", queue=q, study="s"):
            assert Parallel()([delayed(get_config)()])[0]["transform_output"] == output


def test_equal_tasks_of_a_study_each_run(q: SyncQueue) -> None:
    draws = study(q, *[(os.urandom, 16)] * 3)
    assert len(set(draws)) == 3
    assert study(q, *[(os.urandom, 16)] * 4)[:3] == draws


def test_an_array_may_change_between_the_calls_of_one_parallel(q: SyncQueue) -> None:
    array = np.zeros((300, 1000))
    with joblib.parallel_config("lakeshore", queue=q), joblib.Parallel() as parallel:
        for n in range(2):
            array[0, 0] = n
            assert parallel([joblib.delayed(look)(array, 0)])[0][1] == n


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["table", "sparse", "array"])
def test_a_task_does_not_change_a_shared_value_for_the_others(q: SyncQueue, kind: str) -> None:
    def double(value: Any) -> float:
        value *= 2
        return float(value.sum().sum())

    makers = {"table": "pandas:DataFrame", "sparse": "scipy.sparse:csr_array", "array": "numpy:array"}
    module, name = makers[kind].split(":")
    value = getattr(pytest.importorskip(module), name)(np.ones((100_000, 2)))
    with joblib.parallel_config("lakeshore", queue=q):
        assert joblib.Parallel(batch_size=2)([joblib.delayed(double)(value)] * 40) == [400_000] * 40


def test_a_late_task_that_cannot_be_pickled_raises(q: SyncQueue) -> None:
    tasks = (joblib.delayed(id)(value) for value in (*range(20), (n for n in ())))
    with (
        joblib.parallel_config("lakeshore", queue=q),
        pytest.raises(lakeshore.CaptureError, match="generator"),
    ):
        joblib.Parallel(2, batch_size=1, timeout=60)(tasks)


def test_a_shared_value_that_was_pruned_is_stored_again(q: SyncQueue) -> None:
    with joblib.parallel_config("lakeshore", queue=q):
        for _ in range(2):
            assert joblib.Parallel()([joblib.delayed(len)(np.zeros(300_000))]) == [300_000]
            assert (q.plane.prune(older_than=0), n_stored(q)) == (1, 0)


def test_a_study_runs_what_failed_with_the_current_data(q: SyncQueue) -> None:
    names: dict[str, Any] = {"__name__": "__main__", "config": {}}
    exec("def f(): return config['n']", names)
    with pytest.raises(KeyError):
        study(q, (names["f"],))
    names["config"]["n"] = 1
    assert study(q, (names["f"],)) == study(q, (names["f"],)) == [1]
    assert q.count("succeeded") == 1


@pytest.mark.slow
def test_a_study_runs_what_failed_after_a_prune(q: SyncQueue, tmp_path: Path) -> None:
    task = (lambda _, path: refuse(3, path), np.zeros(300_000), tmp_path / "fixed")
    with pytest.raises(ZeroDivisionError):
        study(q, task)
    q.plane.prune(older_than=0, states="succeeded")
    (tmp_path / "fixed").touch()
    assert study(q, task) == [3]


def test_an_initializer_sets_the_globals_of_the_tasks(q: SyncQueue) -> None:
    names: dict[str, Any] = {"__name__": "__main__"}
    exec("def prepare(unit):\n global UNIT\n UNIT = unit\ndef f(_): return UNIT", names)
    tasks = [joblib.delayed(names["f"])(value) for value in (0, np.zeros(300_000), 0)]
    with joblib.parallel_config(
        "lakeshore", queue=q, study="s", initializer=names["prepare"], initargs=["km"]
    ):
        assert joblib.Parallel(initializer=names["prepare"], initargs=["mi"])(tasks) == ["mi"] * 3
        assert joblib.Parallel()(tasks) == ["km"] * 3
        with pytest.raises(TypeError, match="initializer.*int"):
            joblib.Parallel(initializer=3)(tasks)


def test_the_threads_of_a_task_can_be_limited(q: SyncQueue) -> None:
    from threadpoolctl import threadpool_info

    def threads() -> tuple[set[int], str | None]:
        return {pool["num_threads"] for pool in threadpool_info()}, os.environ.get("OMP_NUM_THREADS")

    before = threads()
    with joblib.parallel_config("lakeshore", queue=q, inner_max_num_threads=1):
        assert joblib.Parallel()([joblib.delayed(threads)()]) == [({1}, "1")]
    assert threads() == before


def test_a_task_does_not_wait_for_its_own_queue(home: Path) -> None:
    def total(n: int) -> int:
        with joblib.parallel_config("lakeshore", queue="grid"):
            return sum(joblib.Parallel(2)(joblib.delayed(abs)(i) for i in range(n)))

    q = SyncQueue("grid")
    with q.worker(), joblib.parallel_config("lakeshore", queue=q):
        assert joblib.Parallel(timeout=60)(joblib.delayed(total)(n) for n in (3, 4)) == [3, 6]
