"""A cell sends and stores only the rows and columns of its variables that have changed."""

import pytest
from support.far_plane import FAR, FarPlane
from support.projects import project

MB = 1_000_000
TABLES = """
texts = pd.Series([f"text number {n}" for n in range(150_000)], dtype=object)
texts[3] = np.nan
df = pd.DataFrame({**{f"c{n}": rng.random(150_000) for n in range(6)}, "text": texts})
frame = pl.DataFrame({f"c{n}": rng.random(150_000) for n in range(6)})
"""


@pytest.fixture(scope="module")
def far(tmp_path_factory):
    plane = FarPlane(tmp_path_factory.mktemp("far"))
    yield plane
    plane.close()


@pytest.fixture(scope="module")
def k(far, tmp_path_factory):
    with project(tmp_path_factory.mktemp("once")) as start:
        kernel = start(LAKESHORE_URL=far.url, LAKESHORE_LARGE_VARIABLE="10M")
        kernel.ok("import numpy as np, pandas as pd, polars as pl", "rng = np.random.default_rng(0)")
        yield kernel


@pytest.mark.variants("held")
@pytest.mark.parametrize("rows", [5000, 15_000], ids=["returned", "held"])
def test_changed_rows_cross_the_link_alone(rows, k, far):
    k.ok(f"W = rng.random(({rows}, 100))\nexpected = W.copy()", FAR + "float(W[0, 0])")
    far.n_bytes = 0
    for row in range(2):
        k.ok(f"W[{row}::2000] += 1", FAR + f"W[{row + 700}] = 5")
        k.ok(f"expected[{row}::2000] += 1\nexpected[{row + 700}] = 5")
        assert k.ok("bool((W == expected).all())") == "True"
    assert far.n_bytes < MB


@pytest.mark.long
def test_a_changed_column_crosses_the_link_alone(k, far):
    k.ok(TABLES, FAR + "len(df), len(frame)")
    far.n_bytes = 0
    k.ok("df['c2'] = df['c2'] + 1\nframe = frame.with_columns(new=pl.col('c0') + 1)")
    k.ok(FAR + "df['new'] = df['c0'] * 2\nframe = frame.with_columns(pl.col('c3') * 2)")
    assert (
        k.ok("df['new'].equals(df['c0'] * 2), df['text'][3] is np.nan, frame.shape")
        == "(True, True, (150000, 7))"
    )
    assert far.n_bytes < 4 * 1.2 * MB + MB
