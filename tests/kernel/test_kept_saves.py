"""A worse save never replaces a better one, and only a command deletes a kernel."""

import os
import re
import shutil
import time

import pytest
from support.waiting import wait_until

from lakeshore.cli import app
from lakeshore.kernel.options import KernelFolder

OLD = "class Loss: pass\nclass Table: pass"
NEW = "class NewTable: pass\nTable = NewTable"
NEEDS_FILE = """
import numpy as np, tempfile
class Model:
    def __setstate__(self, state): vars(self).update(state, labels=open('labels.txt').read())
rows, scratch = [{'id': n} for n in range(5000)], tempfile.TemporaryDirectory(dir='.')
model, replaced = Model(), Model()
model.weights, model.row, model.scratch, replaced.x = np.arange(300_000), rows[77], scratch, 1
"""


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Replace the package `py-boosting` as pip would."""
    packages = tmp_path / "site-packages"
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=os.pathsep)

    def install(version, source):
        shutil.rmtree(packages, ignore_errors=True)
        info = packages / f"py_boosting-{version}.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: py-boosting\nVersion: {version}\n")
        (info / "RECORD").write_text("boosting.py,,\n")
        (packages / "boosting.py").write_text(f"__version__ = {version!r}\n{source}\n")

    return install


@pytest.mark.long
def test_everything_is_back_after_an_upgrade_and_a_downgrade(notebook, install):
    install("1.8", OLD)
    nb = notebook()
    nb.ok("import boosting\ntable = boosting.Table()\nmodel = {'loss': boosting.Loss(), 'table': table}")
    install("1.9", NEW)
    nb.kill()
    text = nb.run("later = 1").text
    assert "model" in text
    assert "py-boosting 1.8 (now py-boosting 1.9)" in text
    (command,) = re.findall(r"%lakeshore kernel restore kept-\d+", text)
    for _ in range(2):
        nb.wait_until_saved()
        nb.ok("later += 1")
    install("1.8", OLD)
    nb.kill()
    assert nb.ok("len(model), later, 'table' in dir()") == "(2, 3, False)"
    assert nb.run("%lakeshore kernel restore kept-1").error == "UsageError"
    assert nb.ok("%lakeshore kernel restore", "model['table'] is table, 'later' in dir()") == "(True, False)"
    nb.restart()
    assert nb.ok(command, "model['table'] is table") == "True"


@pytest.mark.long
def test_a_variable_that_fails_to_load_returns_when_the_cause_has_passed(notebook, folder):
    nb = notebook()
    nb.ok(NEEDS_FILE)
    for _ in range(2):
        nb.kill()
        assert "model: FileNotFoundError" in nb.run("replaced = 2").text
    (folder / "labels.txt").write_text("cat")
    nb.kill()
    assert nb.ok("int(model.weights[-1]), model.row, replaced") == "(299999, {'id': 77}, 2)"
    assert nb.ok("import os\nos.path.isdir(scratch.name)") == "True"


def age(days, *paths):
    for path in paths:
        os.utime(path, (time.time() - days * 86400,) * 2)


def test_an_unused_kernel_stays_until_it_is_removed(notebook, home):
    old = notebook("old.ipynb")
    old.ok("model = 1")
    id = old.record.id
    old.close()
    assert app.run(["kernel", "stop", id]) == 0
    folder = KernelFolder(home / "kernels" / id)
    wait_until(lambda: not folder.address.exists())
    (folder.path / "warned").touch()  # as release 0.6.0 did before it deleted a kernel
    age(30, folder.path / "warned")
    age(90, folder.path, folder.inbox)
    nb = notebook()
    assert id not in nb.run("1").text
    assert id in nb.run("%lakeshore kernel list").text
    assert "is kept" in nb.run(f"%lakeshore kernel keep {id} --undo").text
    assert app.run(["kernel", "keep", "--all"]) == 0
    assert folder.generations()
    assert app.run(["kernel", "remove", id]) == 0
    assert not folder.path.exists()
