"""A job's process completes its files and runs its exit handlers when a worker ends it."""

import gzip
import zipfile

import psutil
import pytest
from support.cells import RUN
from support.projects import project
from support.waiting import wait_until

h5py = pytest.importorskip("h5py")
parquet = pytest.importorskip("pyarrow.parquet")

OPEN = """
import atexit, gzip, h5py, os, pathlib, zipfile, pyarrow, pyarrow.parquet
table = pyarrow.table({'x': [1]})
a = h5py.File('a.h5', 'w'); a['x'] = [1]
b = gzip.open('a.gz', 'wt'); b.write('1')
c = zipfile.ZipFile('a.zip', 'w'); c.writestr('x', '1')
d = pyarrow.parquet.ParquetWriter('a.parquet', table.schema); d.write_table(table)
pid = os.getpid()
atexit.register(lambda: print('x' * 200_000) or pathlib.Path('exit').write_text(str(pid)));
"""
THREAD = "import threading, time\nthreading.Thread(target=time.sleep, args=[600]).start()"


@pytest.mark.variants("released")
@pytest.mark.parametrize(
    "case", ["released", "worker stops", "kernel ends beside a thread", "module of a function"]
)
def test_files_are_completed_and_exit_handlers_run(tmp_path, case):
    with project(tmp_path) as start:
        k = start()
        if case == "module of a function":
            (k.folder / "outputs.py").write_text(OPEN)
            k.ok(
                "import sys\ndef work():\n    sys.path.append('')\n    import outputs\n    return outputs.pid"
            )
            pid = k.ok("%%lakeshore submit -w -r pid\nwork()", "%%lakeshore run\n1", "pid")
        elif case == "released":
            pid = k.ok(RUN + OPEN, RUN + "1", "%lakeshore release", "pid")
        elif case == "worker stops":
            pid = k.ok(RUN + OPEN, "%lakeshore worker stop q", "pid")
        else:
            pid = k.ok(RUN + OPEN, RUN + THREAD, "pid")
            k.close()
        wait_until(lambda: not psutil.pid_exists(int(pid)), timeout=60)
    assert (k.folder / "exit").read_text() == pid
    with h5py.File(k.folder / "a.h5") as a, zipfile.ZipFile(k.folder / "a.zip") as c:
        assert (list(a["x"]), c.read("x")) == ([1], b"1")
    assert gzip.decompress((k.folder / "a.gz").read_bytes()) == b"1"
    assert parquet.read_table(k.folder / "a.parquet").to_pydict() == {"x": [1]}
