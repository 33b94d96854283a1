"""Objects that read a file, and views of arrays, behave in the other process as they do in this one."""

# ruff: noqa: E501 - the cases are cells as people write them

import gc
import os
import pickle
import sys
from pathlib import Path

import pytest
from support.round_trips import Trip, carried, same_as_plain

from lakeshore.cells.parcel import Packer, unpack
from lakeshore.cells.pickling.picklers import digest_of, probe
from lakeshore.cells.pickling.table import Table

pytestmark = [
    pytest.mark.slow,
    # Notebooks leave their files open.
    pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"),
]

LINES = "import pathlib; pathlib.Path('a.txt').write_bytes('é\\r\\n2\\n3\\n4\\n'.encode())\n"
HDF5 = "import h5py\nwith h5py.File(name := f'{id(globals())}.h5', 'w') as w: w['g/x'] = [1, 2, 3]\n"
PARQUET = (
    "import pyarrow as pa, pyarrow.parquet as pq; pq.write_table(pa.table({'a': ['x', 'y']}), 'a.parquet')\n"
)
CASES = {
    "text": ("io", LINES + "f = open('a.txt', encoding='utf-8'); next(f)", "a = next(f)", "a, f.name, f.mode, f.read()"),
    "newline": ("io", LINES + "f = open('a.txt', encoding='latin-1', newline='')", "a = f.readline()", "a"),
    "binary": ("io", LINES + "f = open('a.txt', 'rb'); f.read(2)", "a = f.read(2); g = open('a.txt', 'rb', 0); g.read(1)", "a, f.read(), g.read(), type(g)"),
    "closed in the cell": ("io", LINES + "f = open('a.txt', 'rb')", "with f: a = f.read()", "a, f.closed"),
    "renamed": ("io", LINES + "import os; f = open('a.txt', 'rb'); os.replace('a.txt', 'b.txt')", "a = f.read()", "a"),
    "gzip": ("gzip", "import gzip\nwith gzip.open('a.gz', 'wt') as w: w.write('1\\n2\\n3\\n')\nf = gzip.open('a.gz', 'rt'); next(f)", "a = next(f)", "a, f.read()"),
    "zip": ("zipfile", "import zipfile\nwith zipfile.ZipFile('a.zip', 'w') as w: w.writestr('a', 'b')\nz = zipfile.ZipFile('a.zip')", "a = z.read('a')", "a, z.namelist()"),
    "tar": ("lzma", LINES + "import tarfile\nwith tarfile.open('a.txz', 'w:xz') as w_: w_.add('a.txt'); w_.add('a.txt', 'b')\nt = tarfile.open('a.txz'); t.next()", "m = t.next(); a = t.extractfile(m).read()", "m.name, a, t.getnames()"),
    "npz": ("numpy", "import numpy as np; np.savez('a.npz', x=[1, 2]); d = np.load('a.npz')", "a = d['x']; e = np.load('a.npz'); d.close()", "a, e['x'], d.zip"),
    "hdf5": ("h5py", HDF5 + "class D:\n    def __init__(s): s.f = h5py.File(name); s.x = s.f['g/x']\nd = D()", "a = d.x[1:]; g = d.f['g']", "a, g['x'][0], bool(w)"),
    "parquet": ("pyarrow", PARQUET + "p = pq.ParquetFile('a.parquet', read_dictionary=['a'])", "a = p.read(); q = pq.ParquetFile('a.parquet')", "a, q.read()"),
    "arrow map": ("pyarrow", PARQUET + "m = pa.memory_map('a.parquet'); m.read(1)", "a = m.read(2)", "a, m.tell()"),
    "safetensors": ("safetensors", "import numpy as np, safetensors.numpy as s; s.save_file({(key := str(id(globals()))): np.ones(2)}, f'{key}.safetensors'); from safetensors import safe_open; f = safe_open(f'{key}.safetensors', 'np')", "a = f.get_tensor(key)", "a"),
    "matrix": ("xgboost", "import numpy as np, xgboost as x; m = x.DMatrix(np.array([[1, np.nan], [0, 2]]), label=[0, 1], feature_names=['a', 'b']); held_ = m", "a = x.train({}, m, 2).predict(m); m.set_weight([1, 2])", "a, held_.get_weight(), m.feature_names, m.num_nonmissing()"),
    "alias of a file": ("os", "import pathlib; pathlib.Path('a.txt').write_text('1\\n2\\n'); f = held_ = open('a.txt')", "a = f.readline()", "a, held_.read()"),
    "frames": ("PIL", "from PIL import Image\nImage.new('L', (1, 1), 1).save('a.tif', save_all=True, append_images=[Image.new('L', (1, 1), 9)]); i = Image.open('a.tif')", "i.seek(1); a = i.getpixel((0, 0))", "a, i.tell(), i.n_frames"),
    "blocks": ("pandas", "import io, pandas as pd; df = pd.read_csv(io.StringIO('a,b\\n2.,4.'))", "X = df.to_numpy(); X /= 2", "X, df"),
    "order of a block": ("pandas", "import numpy as np, pandas as pd; df = pd.DataFrame(np.ones((3, 2)), copy=False)", "flags = str(df.to_numpy().flags)", "flags"),
    "masked view": ("numpy", "import numpy as np; a = np.zeros(3); m = np.ma.array(a, mask=[0, 1, 0]); r = np.zeros(2, 'i4,i4'); v = r.view(np.recarray)", "m += 1; m[2] = np.ma.masked; v.f0 = 7; seen = a.sum(), r.tolist()", "seen, a, m, v"),
}  # fmt: skip


@pytest.fixture(autouse=True, scope="module")
def _collected():
    """Free the open files now, so that their warnings do not fail a later test."""
    yield
    gc.collect()


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", CASES)
def test_same_as_plain(name):
    library, *cells = CASES[name]
    pytest.importorskip(library)
    if library == "safetensors" and sys.platform != "linux":
        pytest.skip("only Linux lists the mapped files")
    same_as_plain(*cells)


def test_the_digest_covers_the_content_and_not_the_time():
    digests = []
    for text in ("a", "a", "b"):
        Path("a.txt").unlink(missing_ok=True)
        Path("a.txt").write_text(text)
        with Path("a.txt").open() as file:
            digests.append(digest_of(file, {}))
    assert digests[0] == digests[1] != digests[2]


def test_another_machine_gets_a_relative_path():
    Path("a.txt").write_text("a")
    with Path("a.txt").absolute().open() as file:
        assert probe({"f": file}, Table({}, shares_files=False)).files == {"a.txt"}


def test_a_file_that_was_replaced_is_refused():
    Path("a.txt").write_text("a")
    with Path("a.txt").open() as file:
        packer = Packer(Table({}))
        packer.add("f", file)
        parcel = packer.pack()
        Path("new").write_text("b")
        Path("new").replace("a.txt")
        packer = Packer(Table({}))
        assert packer.add("g", [file]) is None
    assert "`a.txt`" in packer.refused["g"]
    (loaded,) = unpack(carried(parcel), Table({}))
    assert isinstance(loaded.error, pickle.UnpicklingError)


def test_a_file_that_is_open_for_writing_is_refused():
    trip = Trip("", f"w = open('a.txt', 'w'); null = open({os.devnull!r})")
    assert trip.applied.missing.keys() == {"w", "null"}
