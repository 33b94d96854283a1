"""The question about an earlier job names the files that have changed, if Python or the cell names them."""

import pytest
from support.cells import RUN
from support.projects import project

pytestmark = pytest.mark.slow

TOKEN = "import os; token = os.urandom(8).hex()\n"


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "project"


@pytest.fixture
def run_all(tmp_path):
    """Give a function that runs cells in a new kernel, and returns the last value."""
    with project(tmp_path, reuses=True) as start:

        def run_all(*cells):
            kernel = start()
            value = kernel.ok(*cells)
            kernel.close()
            return value

        yield run_all


@pytest.mark.long
def test_a_checkpoint_belongs_to_the_reused_job(run_all):
    pytest.importorskip("torch")
    job = RUN + "torch.save({'lr': lr}, 'model.pt')"
    for lr in (1, 5, 1):
        assert run_all(f"import torch\nlr = {lr}", job, "torch.load('model.pt')['lr']") == str(lr)


@pytest.mark.long
def test_outputs_of_scripts_and_appended_rows_are_written_again(run_all, folder):
    (folder / "train.py").write_text("open('weights.bin', 'w').write('1')\n")
    cells = (
        "import sys\nwith open('log.csv', 'w') as f:\n    f.write('epoch\\n')",
        RUN + "!{sys.executable} train.py",
        RUN + "for epoch in range(3):\n    with open('log.csv', 'a') as f:\n        f.write(f'{epoch}\\n')",
    )
    for _ in range(2):
        run_all(*cells)
        assert (folder / "log.csv").read_text().split() == ["epoch", "0", "1", "2"]
        (folder / "weights.bin").unlink()


def test_inputs_of_scripts_and_c_libraries_are_verified(run_all, folder):
    h5py = pytest.importorskip("h5py")
    pytest.importorskip("duckdb")
    (folder / "train.py").write_text("import net\nprint(net.WIDTH)\n")
    (folder / "data").mkdir()
    jobs = (
        "out = !{sys.executable} train.py\nvalue = int(out[-1])",
        'value = duckdb.sql("""\n    select max(a) from \'data.csv\'\n""").fetchall()[0][0]',
        "value = len(h5py.File(DATA / 'train.h5')['x'])",
    )
    cells = ["import duckdb, h5py, pathlib, sys\nDATA = pathlib.Path('data'); seen = []"]
    for job in jobs:
        cells += [RUN + TOKEN + job, "seen.append((value, token))"]

    for n in (1, 2):
        (folder / "net.py").write_text(f"WIDTH = {n}" + " " * n)
        (folder / "data.csv").write_text(f"a\n{n}\n")
        with h5py.File(folder / "data" / f"{n}.h5", "w") as file:
            file["x"] = [0] * n
        (folder / "data" / f"{n}.h5").replace(folder / "data" / "train.h5")
        seen = run_all(*cells, "seen")
        assert [value for value, _ in eval(seen)] == [n] * len(jobs)
    assert run_all(*cells, "seen") == seen


LOADERS = """
import functools

@functools.lru_cache
def rows():
    return open('rows.txt').read()

def size():
    import sizes
    return sizes.SIZE
"""


@pytest.mark.long
def test_data_that_an_earlier_job_left_in_memory_is_an_input(run_all, folder):
    (folder / "loaders.py").write_text(LOADERS)
    (folder / "sizes.py").write_text("SIZE = int(open('size.txt').read())")
    values = (
        "int(loaders.rows())",
        "loaders.size()",
        "int(cached())",
    )
    cells = [
        "import functools, loaders, os; seen = []",
        "@functools.cache\ndef cached():\n    return open('own.txt').read()",
    ]
    for value in values:
        cells += [RUN + f"print({value})", RUN + TOKEN + f"value = {value}", "seen.append((value, token))"]

    sizes = [1] * len(values)
    seen = None
    for changed in (None, *range(len(values))):
        if changed is not None:
            sizes[changed] = 2
        for index, name in enumerate(("rows.txt", "size.txt", "own.txt")):
            if changed in (None, index):
                (folder / name).write_text(str(sizes[index]))
        seen = run_all(*cells, "seen")
        assert [value for value, _ in eval(seen)] == sizes
    assert run_all(*cells, "seen") == seen


@pytest.mark.long
def test_a_cache_that_is_older_than_its_file_is_named(tmp_path, folder):
    with project(tmp_path, reuses=True) as start:
        (folder / "loaders.py").write_text(LOADERS)
        (folder / "rows.txt").write_text("1")
        k = start()
        read = RUN + "loaders.rows()"
        k.ok("import loaders", read)
        assert "cached results" not in k.run(read).text
        (folder / "rows.txt").write_text("22")
        assert "cached results from before rows.txt changed" in k.run(read).text
        for cell in (RUN + "loaders.rows.cache_clear()\nloaders.rows()", read):
            seen = k.run(cell)
            assert seen.value == "'22'"
            assert "cached results" not in seen.text


@pytest.mark.long
def test_an_unused_module_is_no_input_of_a_job_that_runs_a_program(run_all, folder):
    cells = ("import plots, time", RUN + TOKEN + "!true\ntime.sleep(1.5)", "token")
    (folder / "plots.py").write_text("COLOR = 'red'")
    token = run_all(*cells)
    (folder / "plots.py").write_text("COLOR = 'blue'")
    assert run_all(*cells) == token
