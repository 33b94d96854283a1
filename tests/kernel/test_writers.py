"""A restored object never writes its old state over a newer file."""

import dbm.dumb
import json
import tarfile
import zipfile

import pytest
from support.kernel import SECONDS
from support.notebook import restore_command
from support.waiting import wait_until
from support.writer_kinds import HARMLESS, IMPORTS, UNSAVABLE, USE_HARMLESS, WRITERS, cell, contents

from lakeshore.kernel.client.specs import Spec

pytestmark = pytest.mark.slow
UNDO = "%lakeshore undo"


def shut_down(nb):
    process = nb.process()
    nb.close(now=False)
    wait_until(lambda: not process.is_running(), SECONDS)


def present(nb):
    return WRITERS.keys() & nb.run("print(*globals())").stdout.split()


def words_in(folder):
    """Return the words that have reached the files of some of the writers."""
    with (
        dbm.dumb.open(str(folder / "shelf"), "r") as shelf,
        zipfile.ZipFile(folder / "a.zip") as archive,
    ):
        cache = json.loads((folder / "cache.json").read_text())
        return [sorted(key.decode() for key in shelf), archive.namelist(), list(cache)]


def test_a_recovery_names_the_writers_of_changed_files_and_continues_the_streams(notebook, folder):
    nb = notebook()
    nb.ok(IMPORTS, HARMLESS, cell("start"), cell("add", "a"), "alias = shelf")
    process = nb.process()
    nb.wait_until_saved()
    nb.ok("\n".join([cell("add", "b"), cell("end"), USE_HARMLESS, UNSAVABLE]))
    wait_until(lambda: not process.is_running(), SECONDS)
    before = contents(folder)

    text = nb.run("pass").text
    assert "shelf.dir" in text
    assert all(f"{name}: " in text for name in [*WRITERS, "alias"]), text
    assert present(nb) == set()
    assert nb.ok("closed.fp") is None
    assert contents(folder) == before
    nb.ok(USE_HARMLESS)
    shut_down(nb)
    after = contents(folder)
    streams = {"log.txt", "job.txt", "rows.csv", "run.log", "closed.zip"}
    assert {name for name in before if after[name] != before[name]} == streams
    assert all(after[name].count(b"line") == 2 for name in streams)


@pytest.mark.long
def test_writers_outlast_the_exits_that_complete_their_files_but_not_an_edit(notebook, folder):
    nb = notebook()
    nb.ok(IMPORTS, cell("start"), cell("add", "a"))
    nb.wait_until_saved()
    nb.restart()
    nb.ok("%lakeshore kernel restore", cell("add", "b"))
    nb.ok("%lakeshore kernel stop")
    assert present(nb) == WRITERS.keys()
    nb.ok(cell("add", "c"), "tar.close()")
    shut_down(nb)
    assert words_in(folder) == [["a", "b", "c"]] * 3
    with tarfile.open(folder / "a.tar") as tar:
        assert tar.getnames() == ["a", "b", "c"]

    with dbm.dumb.open(str(folder / "shelf")) as shelf:
        shelf["d"] = "from a script"
    (folder / "nested.dat").unlink()
    (folder / "stem.json").touch()
    nb = notebook()
    assert WRITERS.keys() - present(nb) == {"shelf", "nested", "stem"}
    shut_down(nb)
    assert words_in(folder)[0] == ["a", "b", "c", "d"]


@pytest.mark.long
def test_an_undo_keeps_the_writers_of_changed_files(notebook, folder, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    nb = notebook()
    nb.ok(IMPORTS, HARMLESS, cell("start"), cell("add", "a"), "alias = shelf\nn = 1")
    nb.ok(f"{cell('add', 'b')}\n{USE_HARMLESS}\nn = 2")
    text = nb.run(UNDO).text
    assert "files have changed: " in text
    assert nb.ok("n, alias is shelf, sorted(shelf), cache.data") == "(1, True, ['a', 'b'], {'a': 1})"
    assert not (folder / "cache.json").exists()  # the replaced object has not written it
    assert nb.ok("shelf['a'] = 'in the same block'", UNDO, "shelf['a']") == "'in the same block'"
    nb.ok(f"{cell('add', 'c')}\n{cell('end')}\nn = 3")
    before = contents(folder)
    reverse = nb.run(UNDO).text.split("`")[-2]
    assert nb.ok("n") == "1"
    assert nb.ok(reverse, "n") == "3"
    assert contents(folder) == before
    shut_down(nb)
    assert words_in(folder) == [["a", "b", "c"], ["a", "b", "c"], ["a", "c"]]


@pytest.mark.long
def test_the_copies_of_a_failed_undo_write_nothing(notebook, folder, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    nb = notebook()
    nb.ok(
        f"{IMPORTS}\nclass Broken:\n    def __reduce__(self): return int, ('broken',)",
        "cache = Cache('cache.json')\nmixed = [Cache('mixed.json'), Broken()]",
        "cache.data['a'] = mixed[0].data['a'] = 1",
    )
    assert "fail to load" in nb.run(UNDO).text
    nb.ok("import gc\ngc.collect()")
    assert not contents(folder)
    nb.ok("del cache, mixed\ngc.collect()")
    assert contents(folder) == {"cache.json": b'{"a": 1}', "mixed.json": b'{"a": 1}'}


@pytest.mark.long
def test_an_idle_kernel_stops_and_goes_on_with_its_writers(notebook, folder):
    Spec("lakeshore-brief", idle=2).install()
    nb = notebook(kernel="lakeshore-brief")
    nb.ok("import socket\nunsaved = socket.socket()", IMPORTS, cell("start"), cell("add", "a"))
    process = nb.process()
    nb.ok("del unsaved")
    wait_until(lambda: not process.is_running(), SECONDS)
    nb.ok("\n".join([cell("add", "b"), cell("end")]))
    assert words_in(folder) == [["a", "b"]] * 3


@pytest.mark.long
def test_a_resumed_cell_goes_on_with_its_writers(notebook, folder, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    nb = notebook()
    nb.ok(IMPORTS, cell("start"))
    lines = [
        "for word in 'abc':",
        *cell("add", "?").replace("b'?'", "word.encode()").replace("'?'", "word").splitlines(),
        "shelf.sync()",
        "if not os.path.exists(f'crashed-{word}'): os.mkdir(f'crashed-{word}'); os.kill(os.getpid(), 9)",
    ]
    nb.ok("\n    ".join(lines).replace("if not", "if word == 'b' and not"), cell("end"))
    assert words_in(folder) == [["a", "b", "c"]] * 3


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_transfer_takes_only_the_writers_that_fit_their_files(far_notebook, folder):
    laptop = far_notebook(kernel="lakeshore")
    laptop.ok(IMPORTS, "a, b = (shelve.Shelf(dbm.dumb.open(name)) for name in 'ab')", "a['x'] = b['x'] = 1")
    laptop.ok("cache = Cache('cache.json')")
    laptop.wait_until_saved()
    shut_down(laptop)
    with dbm.dumb.open(str(folder / "b")) as shelf:
        shelf["y"] = "from a script"
    far = far_notebook()
    text = far.run(restore_command(far.run("pass").text)).text
    assert "b.dir" in text
    assert far.ok("a['y'] = cache.data['y'] = 2\n'b' in dir(), sorted(a)") == "(False, ['x', 'y'])"
    far.wait_until_saved()
    far.close(now=False)
    laptop = far_notebook(kernel="lakeshore")
    text = laptop.run(restore_command(laptop.run("pass").text)).text
    assert laptop.run("dict(a), cache.data").value == "({'x': 1, 'y': 2}, {'y': 2})", text


BUFFER = """
class Buffer:
    def __init__(self, path, *rows):
        self.path, self.rows = path, list(rows)
    def __del__(self, open=open):
        with open(self.path, 'a') as file:
            file.writelines(self.rows)
class Log:
    def __init__(self):
        self.file = open('footer.txt', 'a')
    def __del__(self):
        self.file.write('end')
        self.file.flush()
"""


@pytest.mark.long
def test_an_ending_that_appends_runs_only_once(notebook, folder):
    nb = notebook()
    nb.ok("import gc, tempfile", BUFFER, "log = Log()\nscratch = tempfile.TemporaryDirectory()")
    nb.wait_until_saved()
    nb.ok("scratch.cleanup()\nlog.level = 1")
    assert "nothing has changed" in nb.run(UNDO).text
    nb.ok("gc.collect()")
    assert (folder / "footer.txt").read_text() == ""

    nb.ok("open('empty.txt', 'w').close()\nrows, empty = Buffer('rows.txt', 'a', 'b'), Buffer('empty.txt')")
    shut_down(nb)
    nb = notebook()
    seen = nb.run("empty.rows")
    assert (seen.value, "rows: " in seen.text) == ("[]", True)
    shut_down(nb)
    assert (folder / "rows.txt").read_text() == "ab"
