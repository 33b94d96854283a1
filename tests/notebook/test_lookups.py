"""A cell gets the variables that a library looks up by name, and the files that its variables have open."""

# ruff: noqa: E501 - the cases are cells as people write them

import pytest
from support.cells import RUN
from support.projects import project
from support.stored_texts import found_in

pytestmark = pytest.mark.slow

TOKEN = "import os; token = os.urandom(8).hex()\n"


@pytest.fixture
def start(tmp_path):
    with project(tmp_path, reuses=True) as start:
        yield start


def test_sql_and_expressions_find_variables(start):
    for library in ("duckdb", "polars", "pandas"):
        pytest.importorskip(library)
    k = start()
    (k.folder / "sql").mkdir()
    (k.folder / "sql" / "total.sql").write_text("-- total\nSELECT sum(a)\nFROM\n  filed")
    k.ok(
        "import duckdb, pathlib, pandas as pd, polars as pl\n"
        "sales, joined, filed, chosen, year_2024, inner = (pd.DataFrame({'a': [n]}) for n in range(1, 7))\n"
        "frame = pl.DataFrame({'a': [7]}); limit = 0; table = 'chosen'; queries = {'q': 'select * from frame'}\n"
        "one = lambda text: duckdb.sql(text).fetchall()[0][0]\n"
        "def total(): return one('select sum(a) from inner_')\n"
        "def above(df): return len(df.query('a > @LIMIT'))\n"
        "inner_ = inner; LIMIT = limit; relation = duckdb.sql('select 1')"
    )
    cell = """[
        one('''select sales.a + joined.a
               from sales, joined'''),
        one((pathlib.Path('sql') / 'total.sql').read_text()),
        one(f'select a from {table}'),
        one(f'select a from year_{2000 + 24}'),
        total(),
        pl.sql(queries['q']).collect().item(),
    ]"""
    assert k.ok(RUN + cell) == "[3, 3, 4, 5, 6, 7]"
    assert k.ok(RUN + "pd.DataFrame({'a': [1]}).pipe(lambda df: len(df.query('a > @limit')))") == "1"
    assert "`relation` was not sent" in k.run(RUN + "one('select * from relation')").text
    assert "`frame` was not sent" in k.run(RUN + "pl.sql('select * from ' + 'emarf'[::-1]).collect()").text


def test_a_pickle_counts_only_the_definitions_that_it_uses(start):
    def run_all(width, colour):
        k = start()
        k.ok(
            f"import pickle, pathlib, time\nWIDTH = {width}; started = time.time(); API_KEY = 'a-secret-value'\n"
            "class Model:\n    def width(self): return WIDTH\n"
            f"def plot(): return {colour!r}, API_KEY\n"
            "def elapsed(): return time.time() - started\n"
            "original = Model; began = started; pathlib.Path('m.pkl').write_bytes(pickle.dumps(Model()))",
            RUN + TOKEN + "model = pickle.loads(pathlib.Path('m.pkl').read_bytes()); width = model.width()",
        )
        assert k.ok("width, plot()[0], type(model) is original, began == started") == repr(
            (width, colour, True, True)
        )
        assert found_in(k.home, "def width", "a-secret-value") == ["def width"]
        return k.ok("token")

    assert run_all(8, "red") == run_all(8, "blue") != run_all(16, "blue")


@pytest.mark.long
def test_a_computed_name_counts_only_if_it_is_looked_up(start):
    def run_all(rate, other):
        k = start()
        k.ok(
            f"lr_1 = {rate}; other = [{other}]\ndef option(name): return globals().get(name)",
            RUN + TOKEN + "rate = option('lr_%d' % len('a'))",
        )
        assert k.ok("rate, other") == f"({rate}, [{other}])"
        return k.ok("token")

    assert run_all(1, 1) == run_all(1, 2) != run_all(2, 2)


@pytest.mark.long
def test_names_of_the_main_module(start):
    k = start()
    k.ok(
        "import pickle, sys, threading, typing\nclass Inner: pass\nclass Hinted: pass\nsize = 3; lock = threading.Lock()\n"
        "def make(kind=Inner): return kind()\ndef typed(x: 'list[Hinted]'): pass"
    )
    assert k.ok(RUN + "len(pickle.dumps(make())) > 0") == "True"
    assert k.ok(RUN + "typing.get_type_hints(typed)") == "{'x': list[__main__.Hinted]}"
    assert k.ok(RUN + "getattr(sys.modules['__main__'], 'ezis'[::-1])") == "3"
    seen = k.run(RUN + "globals().get('kcol'[::-1]) is None")
    assert seen.value == "True"
    assert "`lock` was not sent" in seen.text
    assert "not sent" not in k.run(RUN + "lock = globals().get('size')").text


@pytest.mark.long
def test_open_files_are_inputs(start):
    pytest.importorskip("h5py")
    write = "with h5py.File('a.h5', 'w') as w: w['x'] = [{}]\nf = h5py.File('a.h5'); x = f['x']"
    cell = RUN + TOKEN + "int(x[0]), int(data['y'].sum()), next(lines)"

    def run_all(n):
        k = start()
        k.ok(
            "import h5py, numpy as np, pathlib\nnp.savez('data.npz', y=[1, 2]); data = np.load('data.npz')\n"
            "pathlib.Path('a.txt').write_text('a\\nb\\nc'); lines = open('a.txt'); next(lines)",
            write.format(n),
        )
        assert k.ok(cell) == f"({n}, 3, 'b\\n')"
        assert k.ok("lines.read()") == "'c'"
        token = k.ok("token")
        # The worker's process still has the file open.
        assert k.ok("f.close()", write.format(9), RUN + "int(x[0])") == "9"
        k.ok("f.close()")
        return token

    assert run_all(1) == run_all(1) != run_all(2)
