"""Of the copies that a job makes of a writer, only the notebook's completes the file."""

import dbm.dumb
import json

import pytest
from support.cells import RUN
from support.projects import project
from support.resuming import ALWAYS, CRASH, RETRIED, n_crashes
from support.writer_kinds import IMPORTS

pytestmark = pytest.mark.slow
OPEN = "shelf = shelve.Shelf(dbm.dumb.open('shelf'))\ncache = Cache('cache.json')\n"
ADD = "shelf[{0}] = cache.data[{0}] = 1\n"


def stored(folder):
    with dbm.dumb.open(str(folder / "shelf"), "r") as shelf:
        return sorted(key.decode() for key in shelf), sorted(json.loads((folder / "cache.json").read_text()))


@pytest.mark.long
@pytest.mark.parametrize("opened_in", ["", RUN], ids=["kernel", "job"])
def test_the_copies_in_a_worker_leave_the_files_alone(tmp_path, opened_in):
    with project(tmp_path) as start:
        k = start()
        k.ok(IMPORTS, opened_in + OPEN + ADD.format("'a'"), RUN + ADD.format("'b'"))
        k.ok(ADD.format("'c'"), "del shelf, cache\nimport gc\ngc.collect()", RUN + "gc.collect()")
        k.ok(RUN + "n = 1")
    assert stored(k.folder) == (["a", "b", "c"],) * 2


def test_an_earlier_result_does_not_replace_a_newer_file(tmp_path):
    with project(tmp_path) as start:
        k = start()
        k.ok(IMPORTS, RUN + OPEN + ADD.format("'a'"), ADD.format("'b'"))
        k.close()
        k = start()
        k.ok(IMPORTS)
        seen = k.run(RUN + OPEN + ADD.format("'a'"))
        assert k.ok("sorted(shelf), cache.data") == "(['a', 'b'], {'a': 1})", seen.text


@pytest.mark.long
def test_a_resumed_job_goes_on_with_its_writers(tmp_path):
    with project(tmp_path) as start:
        k = start(**ALWAYS)
        loop = f"for word in 'abc':\n    {ADD.format('word')}    shelf.sync()\n    reached(word, 'b')\n"
        k.ok(IMPORTS + CRASH)
        seen = k.run(RETRIED + OPEN + loop)
        assert "resumed at line" in seen.text
        assert n_crashes(k) == 1
        k.ok("del shelf, cache\nimport gc\ngc.collect()")
    assert stored(k.folder) == (["a", "b", "c"],) * 2


@pytest.mark.long
def test_the_notebooks_copy_leaves_what_a_killed_job_has_written(tmp_path):
    with project(tmp_path) as start:
        k = start()
        k.ok(IMPORTS, OPEN + ADD.format("'a'"))
        seen = k.run("%%lakeshore run q --retries 0\n" + ADD.format("'b'") + "os.kill(os.getpid(), 9)")
        assert "shelf.dir" in seen.text
        k.shut_down()
    assert stored(k.folder) == (["a", "b"], ["a"])


@pytest.mark.long
def test_running_a_cell_again_leaves_the_newer_file(tmp_path):
    with project(tmp_path) as start:
        k = start()
        cell = RUN + "n = len(shelf) + len(cache.data)"
        k.ok(IMPORTS, OPEN + ADD.format("'a'"), cell, ADD.format("'b'"), cell, "import gc\ngc.collect()")
        assert not (k.folder / "cache.json").exists()
        assert k.ok("n, len(dbm.dumb.open('shelf', 'r'))") == "(4, 2)"


@pytest.mark.long
def test_a_submit_leaves_the_files_to_the_originals_unless_the_job_changes_its_copy(tmp_path):
    submit = "%%lakeshore submit gpu --wait\n"
    with project(tmp_path) as start:
        k = start()
        k.ok(IMPORTS, OPEN + ADD.format("'a'"), "other = Cache('other.json')", "%lakeshore worker start gpu")
        k.ok(submit + "len(shelf) + len(cache.data)")
        assert k.ok("import gc\ngc.collect()\nos.path.exists('cache.json')") == "False"
        k.ok(ADD.format("'b'"), "del shelf, cache", submit + "other.data['job'] = 1")
        k.ok("%lakeshore worker stop", "gc.collect()")
        assert stored(k.folder) == (["a", "b"],) * 2
        assert json.loads((k.folder / "other.json").read_text()) == {"job": 1}
