"""The patches that report file checks exist only while somebody needs them."""

import genericpath
import os
import pickle
import threading
from pathlib import Path

import joblib
import pytest
from IPython.core.interactiveshell import InteractiveShell

import lakeshore.joblib  # noqa: F401 - it registers the backend
from lakeshore import Dispatch, SyncQueue
from lakeshore.cell_jobs.reuse.light_record import LightRecord
from lakeshore.tracking.accesses import watching
from lakeshore.tracking.patches import reporting_looks


def looks():
    functions = [getattr(owner, name) for owner in (os.path, genericpath) for name in ("exists", "getsize")]
    return [
        *functions,
        os.path.isfile,
        os.path.isdir,
        os.path.expanduser,
        Path.exists,
        Path.is_file,
        Path.is_dir,
    ]


def test_checks_are_reported_until_the_last_user_has_left(tmp_path):
    before, seen = looks(), []
    entered, may_leave = threading.Event(), threading.Event()

    def other():
        with reporting_looks():
            entered.set()
            may_leave.wait(60)

    thread = threading.Thread(target=other)
    with reporting_looks():
        thread.start()
        assert entered.wait(60)
    with watching(lambda *access: seen.append(access)):
        os.path.exists(tmp_path / "a")
        may_leave.set()
        thread.join()
        os.path.exists(tmp_path / "b")
    assert seen == [("look", str(tmp_path / "a"))]
    assert looks() == before


def test_an_error_restores_the_originals():
    before = looks()
    with pytest.raises(KeyboardInterrupt), reporting_looks():
        assert not set(looks()) & set(before)
        raise KeyboardInterrupt
    assert looks() == before


def test_a_replacement_that_a_module_has_kept_still_works_in_the_next_job(tmp_path):
    with reporting_looks():
        kept = os.path.exists
    seen = []
    with reporting_looks(), watching(lambda *access: seen.append(access)):
        assert kept(tmp_path)
        assert pickle.loads(pickle.dumps(kept)) is kept
    assert seen == [("look", str(tmp_path))]


def test_a_study_sees_a_check_through_an_imported_name_and_leaves_no_patch(tmp_path):
    names = {"__name__": "__main__", "flag": tmp_path / "flag"}
    exec("from os.path import exists\ndef task(): return exists(flag.with_suffix('.txt'))", names)
    before, results = looks(), []
    with Dispatch(":memory:") as plane:
        q = SyncQueue("q", dispatch=plane)
        with q.worker(), joblib.parallel_config("lakeshore", queue=q, study="s"):
            for _ in range(2):
                results += joblib.Parallel()([joblib.delayed(names["task"])()])
                assert looks() == before
                (tmp_path / "flag.txt").touch()
    assert results == [False, True]


class Shell:
    """What `LightRecord` needs of a shell. A real one cannot exist twice in a process."""

    run_code = InteractiveShell.run_code

    def __init__(self):
        self.user_ns = {}


def test_each_shell_is_restored_by_itself_and_putenv_by_the_last():
    before = os.putenv
    first, second = Shell(), Shell()
    records = [LightRecord(first), LightRecord(second)]
    for record in records:
        record.start()
    records[0].stop()
    assert ("run_code" in vars(first), "run_code" in vars(second)) == (False, True)
    records[1].stop()
    assert "run_code" not in vars(second)
    assert os.putenv is before


def test_a_read_only_method_of_the_shell_is_left_alone():
    class Frozen(Shell):
        run_code = property(lambda self: print)

    shell = Frozen()
    record = LightRecord(shell)
    record.start()
    assert shell.run_code is print
    record.stop()
