"""Which earlier statements the jobs of a sweep repeat, however the notebook got into its state."""

# ruff: noqa: E501 - the cases are cells as people write them

import ast
import http.server
import json
import re
import threading

import pytest
from support.projects import project

pytestmark = pytest.mark.slow

SWEEP = "%%lakeshore run --grid"
JOB = "%%lakeshore run\n"
IMPORTS = "import argparse, dataclasses, os, random, urllib.request\nimport numpy as np"
TRAIN = "m[0] += opt['n']\nresult = m[0]"
BUILD = "a:n = 2|b:m = [0]|c:opt = {'m': m, 'n': n}"
BIG = "np.zeros(1_000_000)"


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    with project(tmp_path_factory.mktemp("history")) as start:
        yield start


@pytest.fixture(scope="module")
def shared(start):
    return start()


@pytest.fixture
def run(shared, request):
    """Return a function that runs cells, which are separated by "|". A prefix such as "a:" is a cell's id."""

    def run(cells):
        for cell in cells.split("|"):
            id, code = re.fullmatch(r"(?:(\w):)?(.*)", cell, re.DOTALL).groups()
            seen = shared.run(code, cell_id=id and f"{request.node.name}-{id}")
        return seen

    forget = (
        "for _ in get_ipython()._lakeshore_session.lineage.history.executions: _.statements, _.text = [], ''"
    )
    shared.ok("%reset -f", forget, IMPORTS)
    return run


def result_of(kernel, seen, expression="result"):
    assert seen.error is None, seen.text
    loaded = kernel.run("%lakeshore load _lakeshore")
    assert "failed" not in loaded.text, loaded.text
    return ast.literal_eval(kernel.ok(expression))


EQUAL = {
    "the cell has run before": (f"{BUILD}|d:{TRAIN}|e:m[0] *= 100|d:{SWEEP} n=[3]\n{TRAIN}", 3),
    "it has run as a job": (f"{BUILD}|d:{JOB}{TRAIN}|d:{SWEEP} n=[3]\n{TRAIN}", 3),
    "it was interrupted": (f"{BUILD}|d:for _ in 1, 2:\n    m[0] += 1\n    raise KeyboardInterrupt|d:{SWEEP} n=[3]\n{TRAIN}", 3),
    "an equal cell is above": (f"{BUILD}|d:{TRAIN}|e:{SWEEP} n=[3]\n{TRAIN}", 6),
    "after load": (f"{BUILD}|d:{SWEEP} n=[5]\n{TRAIN}|e:%lakeshore load|d:{SWEEP} n=[3]\n{TRAIN}", 3),
    "after load, without ids": (f"n = 2|m = [0]|opt = dict(m=m, n=n)|{SWEEP} n=[5]\n{TRAIN}|%lakeshore load|{SWEEP} n=[3]\n{TRAIN}", 3),
    "a second stage": (f"a:n = 2|b:m = [0]|c:{SWEEP} n=[5]\nm[0] += n|d:%lakeshore load|e:{SWEEP} n=[3]\nresult = m[0] + n", 8),
    "edited settings": (f"a:n, k = 2, 1|b:m = [k]|c:opt = {{'n': n}}|a:n, k = 2, 10|d:{SWEEP} n=[3]\n{TRAIN}", 13),
    "an inserted cell": (f"{BUILD}|x:k = n * 10|c:opt = {{'n': k}}|d:{SWEEP} n=[3]\n{TRAIN}", 30),
    "a typo": (f"n = 2|m = [0]|opt = dict(n=n, k=typo)|opt = dict(n=n)|{SWEEP} n=[3]\n{TRAIN}", 3),
    "two axes": (f"n, k = 1, 1|m = [k]|opt = {{'n': n}}|{SWEEP} n=[3] --grid k=[10]\n{TRAIN}", 13),
    "a function as the value": (f"f = min|m = [f(1, 5)]|{SWEEP} f=[max]\nresult = m[0]", 5),
    "a frozen dataclass": (f"@dataclasses.dataclass(frozen=True)\nclass C:\n    n: int = 2|c = C()|m = [c.n]|{SWEEP} c.n=[3]\nresult = m[0]", 3),
    "derived in the constructor": (f"class C:\n    def __init__(s):\n        s.n = 2\n        s.k = s.n * 2|c = C()|{SWEEP} c.n=[3]\nresult = c.k", 6),
    "a default of a dataclass": (f"@dataclasses.dataclass\nclass C:\n    n: int = 2\n    def __post_init__(self): self.k = self.n * 2|c = C()|{SWEEP} c.n=[3]\nresult = c.k", 6),
    "overridden settings": (f"c, more = {{'n': 1}}, {{'n': 2}}|c.update(more)|m = [c['n']]|{SWEEP} c.n=[3]\nresult = m[0]", 3),
    "one item of a large array": (f"n = 2|x = {BIG}|def add(a, k): a[12345] += k|add(x, n)|{SWEEP} n=[3]\nresult = float(x.sum())", 3),
    "copy=False": (f"n = 2|x = {BIG}|x[12345] = np.nan|y = np.nan_to_num(x, copy=False, nan=n)|{SWEEP} n=[3]\nresult = float(x.sum())", 3),
    "copy=False in a constructor": (f"import types\nn = 0|x = {BIG}|y = types.SimpleNamespace(copy=False, apply=np.put).apply(x, 12345, n)|{SWEEP} n=[3]\nresult = float(x.sum())", 3),
    "a library changes one item": (f"import operator\nn = 2|x = {BIG}|y = operator.setitem(x, 12345 + n, n)|{SWEEP} n=[3]\nresult = float(x.sum())", 3),
    "a bare call without a change": (f"import operator\nn = 0|x = {BIG}|operator.setitem(x, 12345, n)|{SWEEP} n=[3]\nresult = float(x.sum())", 3),
    "a store through a call": (f"import decimal\nn = 28|decimal.getcontext().prec = n|x = decimal.Decimal(1) / 3|{SWEEP} n=[3]\nresult = str(x)", "0.333"),
    "a setting in a variable": (f"import decimal\nn = 20|c = decimal.getcontext()|c.prec = n|{SWEEP} n=[3]\nresult = str(decimal.Decimal(1) / 3)", "0.333"),
    "a lookup that adds a key": (f"import collections\nn = 2|d = collections.defaultdict(list)|len(d[n])|{SWEEP} n=[3]\nresult = list(d)", [3]),
    "a view of a large array": (f"n = 2|x = {BIG}|v = x[5:7]|v += n|{SWEEP} n=[3]\nresult = float(x.sum())", 6),
    "rows deep in a long list": (f"n = 2|rows = [[1] for _ in range(9000)]|test = rows[-3:]|for row in test: row[0] *= n|{SWEEP} n=[3]\nresult = rows[-1]", [3]),
    "an input that has changed since": (f"n = 2|x = {BIG}|s = float(x.sum()) + n|x += 1|{SWEEP} n=[3]\nresult = s", 3),
    "an input that cannot be sent": (f"n = 2|g = (i for i in range(5))|m = [g, n]|{SWEEP} n=[3]\nresult = sum(m[0]) + m[1]", 13),
    "no draw with the notebook's value": (f"n, g = 0, random.Random(0)|m = g.choices('ab', k=n)|a = g.randrange(99)|{SWEEP} n=[3]\nresult = a", 33),
    "a directory that is emptied": (f"import shutil\nn = 5|shutil.rmtree('s', ignore_errors=True)\nos.makedirs('s')|for i in range(n): open(f's/{{i}}', 'w').close()|{SWEEP} n=[3]\nresult = len(os.listdir('s'))", 3),
    "a deleted variable": (f"n, x = 2, 1|del x|try: x = 6 // n\nexcept ValueError: x = 5|{SWEEP} n=[3]\nresult = x", 2),
    "the same seed twice": (f"random.seed(2)|n = 2|def set_seed(s):\n    random.seed(s)\n    np.random.seed(s)|set_seed(n)|a = random.randrange(99)|{SWEEP} n=[3]\nresult = a", 30),
    "draws in a job": (f"random.seed(0)|{JOB}n = 2\nm = random.choices('ab', k=n)\na = random.randrange(99)|{SWEEP} n=[3]\nresult = a", 33),
    "auto": (f"%lakeshore auto default|n = 2|m = [0]\nopt = dict(m=m, n=n)|{TRAIN}|%lakeshore auto off|{SWEEP} n=[3]\n{TRAIN}", 3),
    "a result that only the worker has": (f"n = 2|%%lakeshore run --keep none\nx = {BIG} + 1|{SWEEP} n=[3]\nresult = float(x[0]) * n", 3),
    "before the extension": (f"%unload_ext lakeshore|random.seed(0)\nn = 2|def draw(): return random.choices('ab', k=n)|m = draw()|a = random.randrange(99)\n%load_ext lakeshore\nb = a + 1|{SWEEP} n=[3]\nresult = b", 34),
}  # fmt: skip


@pytest.mark.variants(
    "the cell has run before",
    "after load",
    "a typo",
    "a default of a dataclass",
    "a library changes one item",
    "a view of a large array",
    "a directory that is emptied",
    "a result that only the worker has",
)
@pytest.mark.parametrize("case", EQUAL)
def test_the_job_equals_run_all(shared, run, case):
    cells, expected = EQUAL[case]
    assert result_of(shared, run(cells)) == expected


def test_the_saved_notebook_gives_the_order_of_the_cells(shared, run, request, tmp_path):
    file = tmp_path / "train.ipynb"
    file.write_text(json.dumps({"cells": [{"id": f"{request.node.name}-{id}"} for id in "abcxd"]}))
    seen = run(f"__session__ = {str(file)!r}|{BUILD}|d:{TRAIN}|x:m[0] += 10|d:{SWEEP} n=[3]\n{TRAIN}")
    assert result_of(shared, seen) == 13


def test_a_guessed_order_of_the_cells_is_named(shared, run):
    seen = run(f"a:n, k = 2, 1|b:m = [k * n]|x:k = 10|b:m = [k * n]|d:{SWEEP} n=[3]\nresult = m[0]")
    assert "save the notebook" in seen.text
    assert result_of(shared, seen) == 30


@pytest.mark.long
def test_a_file_that_earlier_cells_start_and_continue_has_the_rows_of_one_job(shared, run):
    first = "b:with open('rows.txt', 'w') as f: print('n', file=f)"
    run(f"a:n = 2|{first}|c:with open('rows.txt', 'a') as f: print(n, file=f)|{first}")
    run(f"d:{SWEEP} n=[3,4]\nresult = open('rows.txt').read()|job, other = _lakeshore")
    run("%lakeshore wait _lakeshore|%lakeshore load job")
    assert (shared.folder / "rows.txt").read_text() == "n\n3\n"


@pytest.mark.long
def test_independent_values_are_not_built_again_and_load_brings_the_dependent_ones(shared, run):
    run("cfg = argparse.Namespace(n=2, size=1_000_000)|os.makedirs(f'runs/{cfg.n}', exist_ok=True)")
    run("def read(): return np.zeros(cfg.size)|data = read()|batches = np.array_split(data, cfg.n)")
    run("x = [cfg.n]|name = f'run-{x[0]}'|x = 'later'")
    seen = run(f"{SWEEP} cfg.n=[3]\nresult = len(batches)")
    assert "np.array_split" in seen.text
    assert "read()" not in seen.text
    assert result_of(shared, seen, "result, name, x, cfg.n") == (3, "run-3", "later", 3)


@pytest.mark.long
def test_repeated_statements_print_nothing_and_fail_at_their_own_line(shared, run):
    run("n = 2|m = []\nfor step in range(3):\n    m.append(1 / n)\n    print(f'step {step} warmup={step}')")
    run(f"{SWEEP} n=[1,0]\nprint(f'loss={{m[0]}}')|good, bad = _lakeshore|%lakeshore wait _lakeshore")
    assert "warmup" not in run("%lakeshore logs good").text
    assert re.search(r"line 3.*\n.*m.append\(1 / n\)", run("%lakeshore wait bad").text)


@pytest.mark.long
def test_an_extended_sweep_reuses_its_jobs_after_a_restart_unless_a_statement_has_changed(start):
    for values, factor, note in (("[1]", 1, "repeats"), ("[1,2]", 1, "1 of 2"), ("[1]", 2, "changed")):
        kernel = start()
        kernel.ok("import random\nn = 2", f"m = [random.random() * n * {factor}]")
        assert note in kernel.run(f"{SWEEP} n={values}\nm.append(0)").text
        kernel.ok("%lakeshore wait _lakeshore")
        kernel.close()


@pytest.fixture
def server():
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            server.methods.append(self.command)
            self.send_response(200)
            self.end_headers()

        def do_POST(self):
            self.do_GET()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.methods = []
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.mark.variants(first=1)
@pytest.mark.parametrize(
    ("get", "post"),
    [
        ("urllib.request.urlopen(url).status", "urllib.request.urlopen(url, b'x').status"),
        ("httpx.get(url).status_code", "httpx.request('POST', url).status_code"),
    ],
)
def test_requests_that_send_data_are_only_repeated_on_request(shared, run, server, get, post):
    run(f"import httpx\nn, url = 2, 'http://127.0.0.1:{server.server_port}'|a = {get} + n|b = {post} + n")
    seen = run(f"{SWEEP} n=[3]\nresult = b")
    assert seen.error == "UsageError"
    assert "--repeat-effects" in seen.text
    seen = run(f"x:{SWEEP} n=[3]\nresult = a")
    assert "do not repeat" in seen.text
    assert result_of(shared, seen) == 203
    assert server.methods.count("POST") == 1
    assert result_of(shared, run(f"x:{SWEEP} n=[3] --repeat-effects\nresult = b")) == 203
    assert server.methods.count("POST") == 2


def test_a_job_stops_before_an_effect_that_only_its_value_causes(run, tmp_path):
    run(f"n, m = 2, []|if n > 2:\n    m.append(open({str(tmp_path / 'far')!r}, 'w').close())")
    assert "--repeat-effects" in run(f"{SWEEP} n=[3]\nresult = m|%lakeshore wait _lakeshore").text
    assert not (tmp_path / "far").exists()


def test_effects_that_cannot_be_verified_are_named(shared, run):
    run("import logging\nn = 2|x = np.zeros(5_000_000, 'f8')[::5]|m = np.array_split(x, n)")
    seen = run(f"logging.info(n)|print(n)|{SWEEP} n=[3]\nresult = len(m)")
    assert "do not repeat `logging.info(n)`" in seen.text
    assert "only a sample of `x`" in seen.text
    assert "print(n)" not in seen.text
    assert result_of(shared, seen) == 3


LOOP = "for epoch in range(2):\n    m.append(epoch)\n    loss = sum(m)"
SUPERSEDED = {
    "a job": (f"{JOB}m = [n]\n{LOOP}", "m = [n, 0]"),
    "plain cells": (f"m = [n]|{LOOP}", "m = [n, 0]"),
    "a loop that creates it": ("for seed in (0, 1):\n    m = [n]\n    m.append(seed)", "m = [n, 0]"),
    "a global": (f"def build():\n    global m\n    m = [n, 0]|m = [n]|{LOOP}", "build()"),
}


@pytest.mark.long
@pytest.mark.parametrize("case", SUPERSEDED)
def test_notes_omit_the_work_that_the_cell_replaces(start, case):
    k = start()  # once another test has set a seed, jobs repeat these loops for their possible draws
    earlier, cell = SUPERSEDED[case]
    k.ok("import logging\nn = 2", *earlier.split("|"), "for other in range(n): logging.info(other)")
    notes = k.run(f"{SWEEP} n=[3]\nimport logging\n{cell}").text
    assert "does not need `other`, so" in notes
    assert "do not repeat `for other in" in notes
    assert "append" not in notes
    k.ok("%lakeshore load")
    assert k.run("m").value == "[3, 0]"


@pytest.mark.long
def test_only_the_cell_writes_to_a_log_outside_the_directory(shared, run, tmp_path):
    file = tmp_path / "log"
    run(f"import logging|log = logging.getLogger('far')|log.addHandler(logging.FileHandler({str(file)!r}))")
    run("n = 2|def build(k):\n    logging.getLogger('far').error(k)\n    return [k]|m = build(n)")
    seen = run(f"{SWEEP} n=[3]\nlogging.getLogger('far').error('cell')\nresult = m")
    assert result_of(shared, seen) == [3]
    assert file.read_text().split() == ["2", "cell"]
    run("log.handlers.clear()")


REFUSED = {
    "a moved file": ("open('a', 'w').close()|m = os.rename('a', f'a{n}')", "moved files"),
    "to_sql": ("import pandas, sqlite3|m = pandas.Series([n]).to_sql('t', sqlite3.connect('d'))", "database"),
    "a program": ("m = os.system(f'exit {n}')", "runs a program"),
    "a file elsewhere": ("m = open('../elsewhere', 'w').write(str(n))", "changes"),
    "a credential": ("m = dict(n=n, api_key='abcd-1234-efgh')", "credential"),
    "a credential in a variable": ("token = 'abcd-1234-efgh'|m = len(token) + n", "credential"),
    "a credential in the settings": ("c = dict(api_key='abcd-1234-efgh', k=1)|m = c['k'] + n", "credential"),
    "a failure": ("m = []|for i in (1, 0): m.append(n / i)", "did not run to its end"),
    "a cache": (
        "if not os.path.exists('c.npy'): np.save('c.npy', n)|os.utime('c.npy', (1, 1))|m = np.load('c.npy')",
        "c.npy",
    ),
    "another cell's job": (f"m = [n]|a:{SWEEP} n=[5]\nm[0] += 1|%lakeshore load", "%lakeshore load"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_sweep_that_cannot_equal_run_all_is_refused(run, case):
    cells, reason = REFUSED[case]
    seen = run(f"n = 2|{cells}|z:{SWEEP} n=[3]\nresult = m, n")
    assert seen.error == "UsageError", seen.text
    assert reason in seen.text
    assert "abcd" not in seen.text
