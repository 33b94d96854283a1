"""Restart, Shut Down and ``kernel stop`` complete open files and run exit handlers, as ipykernel does."""

import gzip
import zipfile

import psutil
import pyarrow.parquet
import pytest
from support.cells import GATE
from support.waiting import wait_until

OPEN_FILES = """
import atexit, gzip, h5py, os, pyarrow as pa, pyarrow.parquet, tempfile, zipfile
atexit.register(os.mkdir, 'exited')
hdf5 = h5py.File('a.h5', 'w'); hdf5['x'] = [1, 2]
packed = gzip.open('a.gz', 'wt'); packed.write('text')
archive = zipfile.ZipFile('a.zip', 'w'); archive.writestr('a', 'text')
table = pa.table({'x': [1]})
writers = {'a': pa.parquet.ParquetWriter('a.parquet', table.schema)}; writers['a'].write(table)
scratch = tempfile.TemporaryDirectory(prefix='scratch', dir='.')
named = tempfile.NamedTemporaryFile(prefix='scratch', dir='.')
"""
SLOW_SAVE = """
import time
class Slow:
    def __reduce__(self):
        while True: time.sleep(0.01)
slow = Slow()
"""


@pytest.mark.variants("restart")
@pytest.mark.parametrize("how", ["restart", "restart in a cell", "restart in a save", "shutdown", "stop"])
def test_open_files_are_completed(notebook, folder, how):
    h5py = pytest.importorskip("h5py")
    nb = notebook()
    nb.ok(OPEN_FILES)
    process = nb.process()
    nb.wait_until_saved()
    if how == "restart in a cell":
        nb.send(GATE)
        nb.send("os.mkdir('queued')")
        wait_until((folder / "started").exists)
    elif how == "restart in a save":
        nb.ok(SLOW_SAVE)
    if how == "stop":
        nb.ok("%lakeshore kernel stop")
    elif how == "shutdown":
        nb.close(now=False)
    else:
        nb.restart()
        assert nb.ok("'table' in dir()") == "False"
    wait_until(lambda: not process.is_running())

    assert (folder / "exited").exists()
    assert not (folder / "queued").exists()
    with h5py.File(folder / "a.h5") as file, zipfile.ZipFile(folder / "a.zip") as archive:
        assert file["x"][:].tolist() == [1, 2]
        assert archive.read("a") == b"text"
    assert gzip.decompress((folder / "a.gz").read_bytes()) == b"text"
    assert pyarrow.parquet.read_table(folder / "a.parquet").num_rows == 1
    assert len(list(folder.glob("scratch*"))) == (0 if "restart" in how else 2)
    if how == "stop":
        assert nb.ok("os.path.exists(scratch.name), os.path.exists(named.name)") == "(True, True)"


@pytest.mark.long
def test_nohup_outlives_a_restart_and_a_handler_that_hangs_does_not(notebook, folder):
    nb = notebook()
    nb.ok("import os\nos.system('nohup sleep 120 >/dev/null 2>&1 & echo $! >pid')")
    program = psutil.Process(int((folder / "pid").read_text()))
    nb.restart()
    nb.ok("import atexit, time\natexit.register(time.sleep, 3600)")
    assert program.status() == psutil.STATUS_SLEEPING
    program.kill()
    process = nb.process()
    nb.restart()
    assert nb.process() != process
    assert not process.is_running()
