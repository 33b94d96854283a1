"""The log says what follows from jobs running under the account of a shared worker."""

import contextlib
import os
import subprocess
import time
from pathlib import Path

import pytest
from support.team import Lab
from support.waiting import wait_until

from lakeshore import LakeshoreError, thunk
from lakeshore.planes.personal import own_worker_command


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        with contextlib.closing(Lab(tmp_path_factory.mktemp("lab"), patch)) as lab:
            patch.chdir(lab.home("project"))
            lab.serve()
            (lab.home("service") / ".pypirc").write_text("the administrator's, for all")
            words = ["worker", "start", "gpu", "--allow-pickled", "--grace", "0", "--concurrency", "2"]
            lab.start("service", *words, env={"HOME": str(lab.home("service"))})
            yield lab


def log_of(lab, name, fn):
    queue = lab.queue(name)
    job = queue.submit(thunk(fn).with_options(retries=0))
    with contextlib.suppress(LakeshoreError):
        queue.result(job, timeout=120)
    return "".join(item.get("text", "") for item in queue.logs(job))


def has_text(path):
    return path.exists() and path.read_text()


def shell(command):
    return lambda: subprocess.run(command, shell=True, check=True).returncode  # noqa: S602 - as after "!"


def test_a_login_is_named_to_its_job_and_to_the_jobs_of_other_owners(shared):
    login = "cd; mkdir -p .cache/huggingface; echo s3cret | tee .netrc .cache/huggingface/token .cache/a.bin"
    log = log_of(shared, "a", shell(f"{login} >/dev/null"))
    assert "~/.cache/huggingface/token, ~/.netrc changed while this job ran" in log
    assert "login" not in log_of(shared, "a", os.getpid)
    other = log_of(shared, "b", os.getpid)
    assert "a job of a may have left a login in ~/.cache/huggingface/token, ~/.netrc, which" in other
    assert "s3cret" not in log + other

    log_of(shared, "a", shell("cd; rm .netrc .cache/huggingface/token"))
    assert "login" not in log_of(shared, "b", os.getpid)


def test_the_login_of_a_job_that_still_runs_or_was_killed_is_named(shared):
    netrc, release = shared.home("service") / ".netrc", shared.root / "release"

    def train():
        Path("~/.netrc").expanduser().write_text("s3cret")
        while not release.exists():
            time.sleep(0.05)
        Path("~/.git-credentials").expanduser().write_text("s3cret")
        os.kill(os.getpid(), 9)

    queue = shared.queue("a")
    job = queue.submit(thunk(train))
    wait_until(lambda: has_text(netrc), 120)
    assert "a job of a may have left a login in ~/.netrc," in log_of(shared, "b", os.getpid)
    release.touch()
    wait_until(lambda: has_text(netrc.with_name(".git-credentials")), 120)
    queue.cancel(job)
    assert "login in ~/.git-credentials, ~/.netrc," in log_of(shared, "b", os.getpid)


def test_a_denied_permission_leads_to_the_command_for_own_workers(shared):
    def save():
        raise PermissionError(13, "Permission denied", "/scratch/b/model.pt")

    log = log_of(shared, "b", save)
    assert "without your permissions" in log
    assert own_worker_command("gpu") in log
    assert "without your permissions" in shared.plane("b").invocations("gpu", limit=1)[0]["traceback"]
    assert "without your permissions" not in log_of(shared, "b", lambda: 1 / 0)


@pytest.mark.long
def test_a_cell_gets_the_same_hint(shared):
    cell = "%%lakeshore run gpu --allow-pickled\nraise PermissionError(13, 'Permission denied')"
    assert "without your permissions" in shared.notebook("b").run(cell).text
