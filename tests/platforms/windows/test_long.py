"""The demo and the unit tests of the queue on Windows. Under Wine, they need `.ci/wine.py --long`."""

from pathlib import Path

import pytest
from support.waiting import wait_until
from support.windows_python import IS_NATIVE, WindowsKernel, needs_windows, run_python

pytestmark = [needs_windows, pytest.mark.long]

ROOT = Path(__file__).parents[3].as_posix() if IS_NATIVE else "R:"
FOR_POSIX = (
    "test_interrupts",  # these two send signals
    "test_interrupt_while_waiting_leaves_everything_usable",
    "test_a_job_at_its_time_has_a_notice",  # it runs `sh`
    "test_a_timeout_says_that_nobody_takes_the_job",  # these two expect the command for a worker process
    "test_the_command_reaches_the_plane",
    "test_padding_is_sent_as_zeros",  # a long double is a double on Windows
    "test_a_path_opens_files_where_it_arrives",  # these two are about the paths of a POSIX reader
    "test_a_path_with_a_drive_comes_back_as_its_pure_kind",
)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def test_the_demo_streams_its_job(folder):
    code, output = run_python(folder, f"{ROOT}/notebooks/demo.py", "--out", ".")
    assert code == 0, output
    assert "succeeded, attempt 1" in output


@pytest.mark.parametrize("package", ["queues", "wire"])
def test_unit_tests_pass(folder, package):
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "--timeout=60", "-m", "not timing"]
    options += ["-k", " and ".join(f"not {name}" for name in FOR_POSIX)]
    code, output = run_python(folder, "-m", "pytest", *options, f"{ROOT}/tests/unit/{package}", timeout=1800)
    print(output)
    assert code == 0


def test_a_new_kernel_retries_the_job_of_one_that_has_ended(folder):
    start = "%load_ext lakeshore\nimport os, time\nfrom lakeshore import SyncQueue"
    submit = """%%lakeshore submit
if not os.path.exists("started"):
    open("started", "w").close()
    time.sleep(600)
7"""
    with WindowsKernel(folder) as kernel:
        job = kernel.literal(start, submit, "str(_lakeshore)")
        wait_until((folder / "started").exists)
        kernel.send("os._exit(1)")
    with WindowsKernel(folder) as kernel:
        assert (
            kernel.literal(
                start, "%%lakeshore submit\n1", f"SyncQueue('default').result({job!r}, timeout=200)"
            )
            == 7
        )
