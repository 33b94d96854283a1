"""Real ways to read and write a file that holds one number.

In the templates, `VALUE` is a variable, and `PATH` an expression for a path as a string.
"""

import contextlib
import sqlite3
import tempfile
from pathlib import Path

IMPORTS = """\
import glob, multiprocessing, os, random, shutil, sqlite3, subprocess, sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
import duckdb, h5py, numpy as np, pandas as pd, polars as pl
from safetensors.numpy import load_file, save_file
"""
SCRIPTS = {
    "show.py": "import sys, scale\nprint(scale.FACTOR * int(open(sys.argv[1]).read()))\n",
    "scale.py": "FACTOR = 1\n",
    "save.py": "import sys\nopen(sys.argv[1], 'w').write(sys.argv[2])\n",
}
_POOL = "with multiprocessing.get_context('fork').Pool(1) as pool:\n    "
_CONNECT = "db = sqlite3.connect(PATH)\n"
_QUERY = _CONNECT + 'VALUE = db.execute("select sum(a) from t").fetchone()[0]\ndb.close()\ndel db'
_INSERT = 'db.execute("insert into t values (?)", [VALUE])\ndb.commit()\ndb.close()\ndel db'

READERS = {
    "txt": [
        "VALUE = int(open(PATH).read())",
        "VALUE = int(Path(PATH).read_text())",
        "VALUE = int(np.loadtxt(PATH))",
        "lines = !cat {PATH}\nVALUE = int(lines[0])",
        "VALUE = int(subprocess.check_output(['cat', PATH]))",
        "lines = !{sys.executable} show.py {PATH}\nVALUE = int(lines[0])",
        "VALUE = int(subprocess.check_output([sys.executable, '-m', 'show', PATH]))",
        "VALUE = int(os.popen('cat < ' + PATH).read())",
        "VALUE = int(np.fromfile(PATH, sep=' ')[0])",
        "VALUE = int(ThreadPoolExecutor().submit(Path(PATH).read_text).result())",
        _POOL + "VALUE = int(pool.map(Path.read_text, [Path(PATH)])[0])\ndel pool",
    ],
    "npy": ["VALUE = int(np.load(PATH).sum())", "VALUE = int(np.load(PATH, mmap_mode='r').sum())"],
    "csv": [
        "VALUE = int(pd.read_csv(PATH).a.sum())",
        "VALUE = pl.read_csv(PATH)['a'].sum()",
        "VALUE = pl.scan_csv(PATH).collect()['a'].sum()",
        "VALUE = duckdb.connect().execute('select sum(a)\\nfrom read_csv(?)', [PATH]).fetchall()[0][0]",
    ],
    "parquet": ["VALUE = int(pd.read_parquet(PATH).a.sum())", "VALUE = pl.read_parquet(PATH)['a'].sum()"],
    "h5": ["with h5py.File(PATH) as file:\n    VALUE = int(file['a'][0])\ndel file"],
    "sqlite": [_QUERY],
    "safetensors": ["VALUE = int(load_file(PATH)['a'][0])"],
}
FOLDER_READERS = {
    "txt": [
        "VALUE = sum(int(open(name).read()) for name in glob.glob(PATH + '/*.txt'))",
        "VALUE = sum(int(file.read_text()) for file in Path(PATH).rglob('*.txt'))",
        "VALUE = len(os.listdir(PATH))",
        "VALUE = sum(len(names) for _, _, names in os.walk(PATH))",
        "lines = !ls {PATH}\nVALUE = len(lines)",
        "VALUE = int(open(max(glob.glob(PATH + '/*'), key=os.path.getmtime)).read())",
        "VALUE = int(max(Path(PATH).iterdir(), key=lambda file: file.stat().st_mtime).read_text())",
        "lines = !cat {PATH}/*.txt\nVALUE = int(''.join(lines))",
    ],
    "csv": [
        "VALUE = pl.scan_csv(PATH + '/*.csv').collect()['a'].sum()",
        "VALUE = duckdb.connect().sql('select sum(a) from %r' % (PATH + '/*.csv')).fetchall()[0][0]",
    ],
    "parquet": [
        "VALUE = int(pd.read_parquet(PATH).a.sum())",
        "VALUE = pl.scan_parquet(PATH + '/*.parquet').collect()['a'].sum()",
    ],
}
OPTIONAL_READERS = {
    "txt": [
        "VALUE = int(open(PATH).read()) if os.path.exists(PATH) else 0",
        "VALUE = int(Path(PATH).is_file())",
        "VALUE = subprocess.call(['test', '-f', PATH])",
        "try:\n    VALUE = int(open(PATH).read())\nexcept FileNotFoundError:\n    VALUE = 0",
        "lines = !cat {PATH} 2>/dev/null || echo 0\nVALUE = int(lines[0])",
    ],
    "h5": ["try:\n    VALUE = int(h5py.File(PATH)['a'][0])\nexcept FileNotFoundError:\n    VALUE = 0"],
}
OPENERS = {
    "csv": [("pl.scan_csv(PATH)", "VALUE = HANDLE.collect()['a'].sum()")],
    "h5": [("h5py.File(PATH)['a']", "VALUE = int(HANDLE[0])")],
    "npy": [("np.load(PATH, mmap_mode='r')", "VALUE = int(HANDLE.sum())")],
    "txt": [("open(PATH)", "VALUE = int(HANDLE.read())")],
}
"""A plain cell creates `HANDLE` with the first template, and the job reads from it with the second."""
WRITERS = {
    "txt": [
        "Path(PATH).write_text(str(VALUE))",
        "with open(PATH, 'w') as file:\n    print(VALUE, file=file)",
        "Path(PATH + '.tmp').write_text(str(VALUE))\nos.replace(PATH + '.tmp', PATH)",
        "np.savetxt(PATH, [VALUE], fmt='%d')",
        "lines = !echo {VALUE} > {PATH}",
        "Path(PATH + '.tmp').write_text(str(VALUE))\nsubprocess.call(['mv', PATH + '.tmp', PATH])",
        "Path(PATH + '.tmp').write_text(str(VALUE))\nlines = !cp {PATH}.tmp {PATH}\nos.remove(PATH + '.tmp')",
        "lines = !{sys.executable} save.py {PATH} {VALUE}",
        _POOL + "pool.apply(Path.write_text, [Path(PATH), str(VALUE)])\ndel pool",
    ],
    "npy": ["np.save(PATH, [VALUE])"],
    "csv": [
        "pd.DataFrame({'a': [VALUE]}).to_csv(PATH, index=False)",
        "pl.DataFrame({'a': [VALUE]}).write_csv(PATH)",
        "duckdb.connect().sql('copy (select %d as a) to %r' % (VALUE, PATH))",
    ],
    "parquet": [
        "pd.DataFrame({'a': [VALUE]}).to_parquet(PATH)",
        "pl.DataFrame({'a': [VALUE]}).write_parquet(PATH)",
    ],
    "h5": ["with h5py.File(PATH, 'w') as file:\n    file['a'] = [VALUE]\ndel file"],
    "sqlite": [_CONNECT + 'db.executescript("drop table if exists t; create table t (a)")\n' + _INSERT],
    "safetensors": ["save_file({'a': np.array([VALUE])}, PATH)"],
}
APPENDERS = {
    "txt": ["with open(PATH, 'a') as file:\n    print(VALUE, file=file)", "lines = !echo {VALUE} >> {PATH}"],
    "csv": ["pd.DataFrame({'a': [VALUE]}).to_csv(PATH, mode='a', header=False, index=False)"],
    "sqlite": [_CONNECT + 'db.execute("create table if not exists t (a)")\n' + _INSERT],
}


def fill(template, value, path):
    return template.replace("VALUE", value).replace("PATH", path)


def samples():
    """Return the bytes of a file for each format and digit. Those of one format have the same size."""
    found = {}
    names = {}
    exec(IMPORTS, names)
    with tempfile.TemporaryDirectory() as folder:
        for suffix, (template, *_) in WRITERS.items():
            for digit in range(10):
                path = Path(folder, f"{digit}.{suffix}")
                exec(fill(template, str(digit), repr(str(path))), names)
                found[suffix, digit] = path.read_bytes()
    return found


def content_of(path):
    """Return what two equal files have in common. A database also counts its transactions."""
    if path.suffix != ".sqlite":
        return path.read_bytes()
    with contextlib.closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as database:
        return list(database.iterdump())
