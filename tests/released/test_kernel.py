"""A durable kernel that a release has saved comes back, with its output and its earlier states.

``kernels.tar.gz`` has the directory of a stopped kernel that had run these cells::

    import random, dataclasses, httpx, numpy as np, pandas as pd
    random.seed(1)

    @dataclasses.dataclass
    class Config:
        lr: float
        def scaled(self): return self.lr * scale
    scale, config = 2, Config(0.25)

    w = np.zeros(300_000)
    model = {'w': w, 'head': w[:2]}
    df = pd.DataFrame({'a': [1, 2, 3]})
    rows = [{'id': n} for n in range(3000)]

    squares = (n * n for n in range(9))
    next(squares), next(squares)
    client = httpx.Client(base_url='http://localhost/v1', trust_env=False)

    print('the stored', 'output')

``history.tar.gz`` has a notebook and its stopped kernel, which was saved after each of these cells::

    import sqlite3, duckdb, numpy as np, pandas as pd

    lite = sqlite3.connect(':memory:')
    lite.execute('create table t as select 7 n')
    lite.commit()
    duck = duckdb.connect()
    duck.execute('create table t as from range(5)').fetchall()

    df = pd.DataFrame({'a': np.arange(200_000.0), 'city': ['x', None] * 100_000})
    tags = {'b', 'a', 'c'}
    order = list(tags)

    df = df.dropna()
"""

import shutil
import subprocess
from pathlib import Path

import pytest
from released.stores import EIGHTH, FIFTH, NINTH, SEVENTH, SIXTH, runs_stored_functions
from support.notebook import notebooks

CELLS = {
    "classes": "scale = 4\nconfig.scaled(), isinstance(config, Config)",
    "data": "w[0] = 7\nmodel['w'] is w, model['head'].tolist(), int(df.a.sum()), rows[-1]",
    "state": "next(squares), random.randrange(100), str(client.base_url)",
}


@pytest.mark.variants("43802ecd", "1aec0384")
@pytest.mark.slow
@runs_stored_functions
@pytest.mark.parametrize("release", [FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH], ids=lambda folder: folder.name)
def test_a_released_kernel_is_restored(release, home, tmp_path):
    subprocess.run(["tar", "-xmf", release / "kernels.tar.gz", "--no-same-owner", "-C", home], check=True)
    (record,) = home.glob("kernels/*.record")
    with notebooks(tmp_path, home) as open_notebook:
        nb = open_notebook()
        nb.ok(f"%lakeshore kernel restore {record.stem}")
        today = [f"> {name}: {nb.ok(code)}" for name, code in CELLS.items()]
        today.append(f"> output: {'the stored output' in nb.run('%lakeshore kernel output').text}")
    assert today == (release / "kernels.txt").read_text("utf-8").splitlines()


@pytest.fixture
def history_folder():
    """A kernel belongs to the path of its notebook, so the archive is unpacked where it was made."""
    folder = Path("/tmp/lakeshore-released-history")
    folder.mkdir(exist_ok=True)
    yield folder
    shutil.rmtree(folder)


@pytest.mark.variants("cba276ff", "1aec0384")
@pytest.mark.slow
@runs_stored_functions
@pytest.mark.parametrize("release", [SIXTH, SEVENTH, EIGHTH, NINTH], ids=lambda folder: folder.name)
def test_a_reopened_notebook_has_its_databases_and_its_earlier_states(release, history_folder, home):
    pytest.importorskip("duckdb")
    unpack = ["tar", "-xmf", release / "history.tar.gz", "--no-same-owner"]
    subprocess.run([*unpack, "-C", history_folder, "project"], check=True)
    subprocess.run([*unpack, "-C", home, "--strip-components=1", "home"], check=True)
    with notebooks(history_folder / "project", home) as open_notebook:
        nb = open_notebook("clean.ipynb")
        saved = nb.ok("len(df), int(df.a.sum()), list(tags) == order")
        databases = nb.ok(
            "lite.execute('select n from t').fetchall(), duck.execute('select count(*) from t').fetchall()"
        )
        nb.ok("%lakeshore kernel restore 3")
        earlier = nb.ok("len(df), int(df.city.isna().sum())")
    today = [f"> saved: {saved}", f"> databases: {databases}", f"> earlier state: {earlier}"]
    assert today == (release / "history.txt").read_text("utf-8").splitlines()
