"""The command line of a worker, and the count of failed starts."""

import os
from dataclasses import replace

import pytest

from lakeshore import Dispatch, daemon
from lakeshore.base import posix
from lakeshore.worker import launch, record
from lakeshore.worker.launch import Daemon


def test_the_daemon_understands_every_option(tmp_path):
    switches = dict.fromkeys(("once", "allow_pickled", "no_run_cells", "drain_on_eof"), True)
    options = {"detached": 7, "queue": "-q", "file": tmp_path, "root": str(tmp_path), "after": 12}
    options |= {"isolation": "inline", **switches}
    command = Daemon(**options, grace="1m", arguments=["--after", "3", "--retries", "4"]).command()
    flags = vars(daemon.parser().parse_args(command[3:]))
    assert flags.items() >= {**options, "grace": 60.0, "retries": 4}.items()


@pytest.mark.parametrize(
    ("options", "released", "is_stoppable"),
    [
        ({"drain_on_eof": True, "arguments": ["gpu"], "after": 5}, "--drain-on-eof gpu --after 5", True),
        ({"detached": 3, "queue": "gpu", "is_safe_path": True}, "--detached 3 --queue=gpu", True),
        ({"once": True, "drain_on_eof": True}, "--once --drain-on-eof", False),
        ({"queue": "gpu", "drain_on_eof": True}, "--queue gpu --no-run-cells --drain-on-eof", False),
    ],
)
def test_releases_recognize_each_others_workers(options, released, is_stoppable):
    command = Daemon(**options).command()
    assert command[command.index("lakeshore.daemon") + 1].partition("=")[0] == released.split()[0]
    assert launch.is_stoppable(command) is is_stoppable
    assert launch.is_stoppable(f"python -m lakeshore.daemon {released}".split()) is is_stoppable


def test_a_worker_of_a_file_gets_its_namespace_and_no_url(tmp_path, monkeypatch):
    with Dispatch(tmp_path / "dispatch.sqlite", ns="lab") as plane:
        monkeypatch.setenv("LAKESHORE_URL", "http://localhost:1")
        variables = launch.file_variables(plane)
    assert (variables["LAKESHORE_HOME"], variables["LAKESHORE_NAMESPACE"]) == (str(tmp_path), "lab")
    assert "LAKESHORE_URL" not in variables


@pytest.fixture
def failing(tmp_path):
    """A launch whose interpreter exits at once."""
    return launch.Launch(
        path=tmp_path / "worker.lock",
        log=tmp_path / "worker.log",
        wanted=launch.automatic_record("gpu", "env"),
        daemon=Daemon(python="false"),
        variables=os.environ,
        folder=None,
    )


def fail(attempt, times=1):
    for _ in range(times):
        child = attempt.start_child()
        assert child.wait() == 1 and record.read_at(attempt.path).pid == child.pid


def test_failed_starts_are_reported_once_and_then_counted_again(failing):
    fail(failing, launch.MOST_STARTS)
    with pytest.raises(launch.StartsFailed):
        failing.start_child()
    fail(failing)
    assert record.read_at(failing.path).starts == 1


def test_failed_starts_pause_only_their_own_environment(failing):
    patient = replace(failing, retry_seconds=600.0)
    fail(patient, launch.MOST_STARTS)
    for _ in range(2):
        with pytest.raises(launch.StartsFailed):
            patient.start_child()
    fail(replace(failing, retry_seconds=0.0))
    assert launch.keeps_failing(record.read_at(failing.path), "env")
    fail(replace(patient, wanted=launch.automatic_record("gpu", "other")))
    assert record.read_at(failing.path).starts == 1


def test_a_locked_record_is_left_alone(failing):
    with failing.path.open("w") as file:
        assert posix.lock_if_free(file.fileno())
        assert failing.start_child() is None and not failing.start_orphan()
    assert record.read_at(failing.path) is None
