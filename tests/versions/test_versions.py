"""One short case of each way in which another Python, or an older library, can break a job or a kernel."""

import json
import os
import sys
from importlib import metadata
from pathlib import Path

import pytest
from support.cells import RUN
from support.projects import project
from support.pythons import MINORS, OTHERS, interpreter, mainly_on, since
from support.resuming import ALWAYS, CRASH, RETRIED, forget_steps, n_crashes, times_run
from support.waiting import wait_until

JSON = "type Json = dict[str, Json] | list[Json] | int"
NODE = (
    "from dataclasses import dataclass\n@dataclass\nclass Node:\n    value: int\n    next: Node | None = None"
)
STEP = """
import time
def step(n):
    time.sleep(0.05)  # an expression whose items are faster is not saved
    reached(n, 3)
    return n
"""

needs_pandas_2 = pytest.mark.skipif(not metadata.version("pandas").startswith("2."), reason="needs pandas 2")


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with project(tmp_path_factory.mktemp("versions")) as start:
        yield start(**ALWAYS)


@pytest.fixture
def k(shared):
    """A plain kernel without variables. Its jobs are saved at every iteration."""
    shared.ok("%reset -f")
    forget_steps(shared)
    return shared


def stop(nb):
    process = nb.process()
    nb.ok("%lakeshore kernel stop")
    wait_until(lambda: not process.is_running(), 180)


def recover(nb):
    """Save the kernel and end it. Return what the next cell says."""
    stop(nb)
    return nb.run("pass").text


def resumed(k, cell):
    """Run a job that calls `step` with 0 to 5 and crashes at 3. Return `out`, unless it started again."""
    k.ok(CRASH, STEP)
    seen = k.run(RETRIED + cell)
    assert (seen.error, n_crashes(k), times_run(k, 0)) == (None, 1, 1), seen.text
    return k.ok("out")


@mainly_on(MINORS[-1])
def test_a_kernel_that_cannot_start_says_why(notebook):
    startup = Path(os.environ["IPYTHONDIR"], "profile_default", "startup")
    startup.mkdir(parents=True)
    (startup / "00.py").write_text(
        "import os\nos.write(2, b'RuntimeError: the profile is broken\\n')\nos._exit(1)"
    )
    nb = notebook()
    assert "the profile is broken" in nb.wait(nb.send("1 + 1")).text


@since(12)
def test_a_recursive_alias_does_not_cost_the_other_variables(notebook):
    nb = notebook()
    aliases = [JSON.replace("Json", f"Json{n}") for n in range(20)]  # one alone crashes two times in three
    nb.ok("\n".join(["scores = [1, 2, 3]", *aliases]))
    assert "SIGSEGV" not in recover(nb)
    assert nb.ok("scores") == "[1, 2, 3]"


def test_a_cell_with_an_annotated_variable_resumes(k):
    assert resumed(k, "out = 0\nfor n in range(6):\n    loss: float = step(n)\n    out += loss") == "15"


@since(14)
def test_a_dataclass_that_names_itself_reaches_a_job(k):
    assert k.ok(NODE, "head = Node(1, Node(2))", RUN + "last = head.next.value", "last") == "2"


@since(14)
def test_a_dataclass_that_names_itself_can_be_submitted(kernel):
    submit = "%%lakeshore submit\ndef last():\n    return Node(1, Node(2)).next.value\njob = last()"
    assert (
        kernel().ok(
            NODE, submit, "from lakeshore import SyncQueue\nSyncQueue('default').result(job, timeout=60)"
        )
        == "2"
    )


def test_a_set_keeps_its_order_or_is_named(notebook):
    nb = notebook()
    nb.ok("remaining = set(range(0, 800, 8))\nremaining -= set(range(0, 760, 8))\norder = list(remaining)")
    note = recover(nb)
    assert nb.ok("list(remaining) == order") == "True" or "remaining" in note


def test_a_loop_over_a_generator_resumes(k):
    cell = (
        "def rows():\n    for n in range(6):\n        yield n\nout = 0\nfor n in rows():\n    out += step(n)"
    )
    assert resumed(k, cell) == "15"


def test_a_loop_over_zip_longest_resumes(k):
    cell = "import itertools\nout = 0\nfor n, _ in itertools.zip_longest(range(6), 'ab'):\n    out += step(n)"
    assert resumed(k, cell) == "15"


def test_a_vocabulary_with_a_counter_reaches_a_job(k):
    vocabulary = (
        "import collections, itertools\nids = collections.defaultdict(itertools.count().__next__)\nids['a']"
    )
    assert k.ok(vocabulary, RUN + "number = ids['b']", "number") == "1"


@since(15)
def test_a_comprehension_unpacks_its_items(notebook):
    nb = notebook()
    assert (
        nb.ok("def load(n):\n    return [n, -n]", "rows = [*load(n) for n in (1, 2)]", "rows")
        == "[1, -1, 2, -2]"
    )


@since(15)
def test_a_job_can_use_a_lazy_import(kernel):
    define = "lazy from statistics import median\ndef middle(values):\n    return median(values)"
    assert kernel().ok(define, RUN + "value = middle([1, 2, 9])", "value") == "2"


@needs_pandas_2
def test_a_text_column_of_pandas_2_stays_a_view_or_is_named(notebook):
    nb = notebook()
    nb.ok(
        "import pandas as pd", "df = pd.DataFrame({'town': ['a', None], 'age': [1, 2]})\ncolumn = df['town']"
    )
    note = recover(nb)
    assert (
        nb.ok("column.fillna('?', inplace=True)", "df['town'].tolist()") == "['a', '?']" or "column" in note
    )


@needs_pandas_2
def test_a_job_writes_through_a_column_of_pandas_2_or_says_that_it_cannot(kernel):
    k = kernel()
    k.ok("import pandas as pd\ndf = pd.DataFrame({'town': ['a', 'b'], 'age': [1, None]})\nages = df['age']")
    note = k.run(RUN + "ages.fillna(0, inplace=True)").text
    assert k.ok("df['age'].tolist()") == "[1.0, 0.0]" or "`ages`" in note


def test_a_column_of_objects_in_polars_does_not_cost_the_other_variables(notebook):
    nb = notebook()
    nb.ok(
        "import polars as pl\nscores = [1]",
        "table = pl.DataFrame({'a': [1]}).with_columns(b=pl.Series([object()]))",
    )
    recover(nb)
    assert nb.ok("scores") == "[1]"


@since(12)
def test_a_generic_decorator_reaches_a_job(k):
    twice = "def twice[**P](f: Callable[P, int]) -> Callable[P, int]:\n    return lambda *a: 2 * f(*a)"
    assert k.ok("from typing import Callable", twice, RUN + "value = twice(abs)(-2)", "value") == "4"


@since(12)
def test_a_function_with_a_recursive_alias_reaches_a_job(k):
    assert (
        k.ok(f"{JSON}\ndef size(value: Json):\n    return len(value)", RUN + "n = size([1, 2])", "n") == "2"
    )


@mainly_on(MINORS[-1])
def test_a_save_of_another_python_is_explained(notebook, monkeypatch):
    other = interpreter(OTHERS[0], has_lakeshore=True)
    nb = notebook()
    nb.ok("scores = [1, 2, 3]")
    stop(nb)
    nb.close()
    spec = json.loads(Path(sys.prefix, "share/jupyter/kernels/lakeshore/kernel.json").read_text())
    spec["argv"][0] = other
    place = Path(os.environ["JUPYTER_DATA_DIR"], "kernels", "lakeshore")
    place.mkdir(parents=True)
    (place / "kernel.json").write_text(json.dumps(spec))
    monkeypatch.setenv("JUPYTER_PATH", os.environ["JUPYTER_DATA_DIR"])  # it comes before this environment
    text = notebook().run("scores").text
    assert f"Python 3.{sys.version_info.minor}" in text
    assert f"3.{OTHERS[0]}" in text


@since(14)
def test_the_parts_of_a_template_string_reach_a_job(k):
    cell = RUN + "more = [*parts, *t'{2}']"
    assert k.ok("parts = list(t'{1}')", cell, "[part.value for part in more]") == "[1, 2]"


@since(15)
def test_a_frozendict_keeps_its_finished_items(k):
    assert resumed(k, "out = len(frozendict((n, step(n)) for n in range(6)))") == "6"


@since(14)
def test_a_pool_works_with_the_default_of_a_fork_server(kernel, notebook, folder):
    (folder / "tools.py").write_text("def double(n):\n    return 2 * n")
    cell = "import multiprocessing as mp, tools\nwith mp.Pool(1) as pool: out = pool.map(tools.double, [1])"
    assert kernel().ok(RUN + cell, "out") == "[2]"
    assert notebook().ok(cell, "out") == "[2]"


def test_a_database_of_duckdb_is_recovered_or_named(notebook):
    pytest.importorskip("duckdb")
    nb = notebook()
    nb.ok("import duckdb\nscores = [1]\nduck = duckdb.connect()")
    nb.ok("duck.execute('create table t as select 7').fetchall()")
    nb.ok("duckdb.sql('create table shared as select 8')")
    note = recover(nb)
    assert nb.ok("scores") == "[1]"
    assert "duck:" in note or nb.ok("duck.execute('from t').fetchall()") == "[(7,)]", note
    assert "`duckdb.sql`" in note or nb.ok("duckdb.sql('from shared').fetchall()") == "[(8,)]", note
