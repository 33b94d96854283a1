"""A job repeats the notebook's imports with their arguments, and without their effects on files."""

import contextlib

import pytest
from support.submitting import Submitter

from lakeshore.cells.own_modules.kept_files import keeping_files
from lakeshore.cells.settings import arguments

DESTRUCTIVE = """
import json, logging, os, pathlib, shutil, subprocess, sys, tempfile
from shutil import rmtree
rmtree('out', ignore_errors=True)
os.makedirs('out/plots')
os.remove('stale.txt')
os.system('rm -rf shell && mkdir shell')
subprocess.run(['rm', '-f', 'shell/kept'], check=True)
pathlib.Path('rows.csv').write_text('head\\n')
with open('rows.csv', 'a') as file:
    file.write('first\\n')
with tempfile.NamedTemporaryFile('w', dir='.', delete=False) as file:
    json.dump({'n': 0}, file)
os.replace(file.name, 'state.json')
with tempfile.TemporaryDirectory(dir='.') as scratch:
    pathlib.Path(scratch, 'a').write_text('a')
del file, scratch
LOG = open('log.txt', 'w')
print('imported', file=LOG, flush=True)
log = logging.getLogger('destructive')
log.addHandler(logging.FileHandler('train.log', mode='w'))
sys.stdout.write('ready')
def fit():
    print('fit', file=LOG, flush=True)
    log.warning('fit')
    return 1
def clean():
    rmtree('out')
"""
OPTIONS = "import argparse\np = argparse.ArgumentParser()\np.add_argument('--lr')\nLR = p.parse_args().lr\n"


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("imports"), "automatic")) as submitter:
        yield submitter


@pytest.fixture(params=["run", "submit"])
def way(request):
    return request.param


def cell(way, code):
    return f"%%lakeshore run\nout = {code}" if way == "run" else f"%%lakeshore submit -w -r out\n{code}"


def files_in(folder):
    files = (file for file in folder.rglob("*") if "__pycache__" not in str(file))
    return {str(file.relative_to(folder)): file.is_file() and file.read_text() for file in files}


def test_a_repeated_import_changes_no_file(nb, way):
    nb.enter({"work.py": DESTRUCTIVE, "stale.txt": ""}, "%lakeshore release", "import work")
    for name in ("out/model", "shell/kept", "rows.csv", "state.json"):
        (nb.folder / name).write_text("of an earlier job")
    nb.ok("work.log.warning('before')")
    before = files_in(nb.folder)
    assert nb.ok(cell(way, "work.fit()"), "work.log.warning('after')", "out") == "1"
    assert files_in(nb.folder) == before | {"log.txt": "imported\nfit\n", "train.log": "before\nfit\nafter\n"}
    nb.ok(cell(way, "work.clean()"), "work.log.handlers.pop().close()")
    assert not (nb.folder / "out").exists()


WRITERS = {
    "tarfile": "tarfile.open('kept', 'w').close()",
    "bz2": "bz2.open('kept', 'w').close()",
    "h5py": "with h5py.File('kept', 'w') as file: file['a'] = [1]\ndel file",
    "pandas": "pandas.DataFrame({'a': [1]}).to_parquet('kept')",
    "safetensors.numpy": "import numpy\nsafetensors.numpy.save_file({'a': numpy.ones(1)}, filename='kept')",
    "torch": "import pathlib\ntorch.save({}, pathlib.Path('kept'))",
}


@pytest.mark.parametrize("library", WRITERS)
def test_a_repeated_import_keeps_a_file_that_a_library_opens_itself(tmp_path, monkeypatch, library):
    pytest.importorskip(library)
    monkeypatch.chdir(tmp_path)
    source = f"import {library}\n{WRITERS[library]}"
    with keeping_files():
        exec(source, {})
    assert (tmp_path / "kept").stat().st_size > 0
    (tmp_path / "kept").write_text("of an earlier job")
    with keeping_files():
        exec(source, {})
    assert files_in(tmp_path) == {"kept": "of an earlier job"}


def test_a_repeated_import_fails_if_the_jobs_writes_would_be_lost(tmp_path):
    h5py = pytest.importorskip("h5py")
    (tmp_path / "kept").write_text("of an earlier job")
    with pytest.raises(FileExistsError, match="keep it open"), keeping_files():
        file = h5py.File(tmp_path / "kept", "w")
    file.close()
    assert files_in(tmp_path) == {"kept": "of an earlier job"}


@pytest.mark.parametrize(
    "failure", ["open('input.txt').close()", "os.path.exists('input.txt') or sys.exit(3)"]
)
def test_an_import_that_fails_only_fails_the_jobs_that_use_it(nb, way, failure):
    source = f"import os, shutil, sys\nshutil.rmtree('out', ignore_errors=True)\n{failure}\ndef f(): return 1"
    nb.enter({"fragile.py": source, "input.txt": ""}, "%lakeshore release", "import fragile\nfragile.N = 1")
    (nb.folder / "input.txt").unlink()
    nb.write({"out/model": ""})
    assert nb.ok(cell(way, "abs(-2)"), "out") == "2"
    nb.ok("def late():\n    import fragile\n    return fragile.f()")
    for code in ("fragile.f()", "late()"):
        assert "imports the module fragile again" in nb.kernel.run(cell(way, code)).text
    assert (nb.folder / "out/model").exists()


def test_each_import_has_its_own_arguments(nb, way):
    files = {f"{name}.py": OPTIONS + "def lr(lr=[LR]): return lr[0]" for name in ("early", "late")}
    nb.enter(files | {"main.py": "import late"}, "%lakeshore release", "kept = sys.argv")
    nb.ok("sys.argv = ['x', '--lr', '1']\nimport early", "%run main.py --lr 2", "sys.argv = ['y', '--other']")
    nb.ok("def read():\n    import late\n    return [early.lr(), late.lr(), *sys.argv]")
    assert nb.kernel.literal(cell(way, "read()"), "out") == ["1", "2", "y", "--other"]
    nb.ok("sys.argv = kept", cell(way, "read()"))
    assert nb.kernel.literal("out[3], sys.argv is kept, 'kernel.json' in kept") == ("-f", True, False)


def test_a_key_among_the_arguments_is_not_stored():
    plain = ["train.py", "--lr", "3e-4", "--max_tokens", "512", "--tokenizer=bert-base", "data/train.csv"]
    assert arguments.storable(plain) == plain
    stored = arguments.storable([*plain, "--password", "tulip7", "--api-key=tulip7x9"])
    assert stored[: len(plain) + 1] == [*plain, "--password"] and "tulip" not in str(stored)
