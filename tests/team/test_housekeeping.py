"""Pruning leaves no placeholder without content, and a backup has the files of jobs."""

import json
import shutil
import tempfile
from pathlib import Path

import pytest
from support.closed_lab import closed_lab, needs_setpriv

from lakeshore import Dispatch, run, thunk

pytestmark = needs_setpriv
N_BYTES = 17 * 1024**2
TRAIN = f"""%%lakeshore submit gpu --wait
def train():
    Path("final.pt").write_bytes(bytes({N_BYTES}))
job = train()"""
READ = "len(open('final.pt', 'rb').read())"


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with closed_lab(tmp_path_factory.mktemp("lab")) as lab:
        yield lab


@pytest.fixture(scope="module")
def kernel(lab):
    return lab.notebook("a")


def train(kernel, project):
    kernel.ok(TRAIN)
    assert (project / "final.pt").is_symlink()
    return kernel.literal("str(job)")


def survives(lab, job):
    lab.plane("admin").prune(older_than=0)
    return lab.plane("admin").get(job) is not None


def test_a_job_stays_until_its_file_has_been_downloaded(lab, kernel):
    project = lab.enter(kernel, "downloaded")
    job = train(kernel, project)
    told = lab.shell("admin", "prune", "--older-than", "0s", "--files", "--yes").stdout
    assert f"{job} of a" in told and "placeholders" in told
    assert "placeholder" in lab.plane("a").delete([job]).refused[job]
    assert "placeholders" in kernel.run("%lakeshore prune --older-than 0s --yes").text
    with Dispatch(lab.home("server") / "dispatch.sqlite") as store:
        assert store.prune(older_than=0) == 0
    assert kernel.literal(READ) == N_BYTES
    assert not survives(lab, job)
    assert not (lab.home("a") / ".lakeshore/returned/pending.json").exists()


def test_a_placeholder_counts_wherever_it_has_moved_until_it_is_deleted(lab, kernel):
    project = lab.enter(kernel, "moving")
    job = train(kernel, project)
    (project / "final.pt").rename(project / "best.pt")
    project = project.rename(project.with_name("moved"))
    kernel.ok("1")
    assert survives(lab, job)
    kernel.ok("!rm best.pt")
    assert not survives(lab, job)


def test_a_placeholder_on_another_disk_is_followed_within_its_project(lab, kernel):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        project = Path(folder)
        shutil.chown(project, 60_001)
        kernel.ok(f"import os; from pathlib import Path; os.chdir({folder!r})")
        job = train(kernel, project)
        (project / "final.pt").rename(project / "best.pt")
        kernel.ok("os.chdir('/')")
        assert survives(lab, job)
        (project / "best.pt").unlink()
        assert json.loads(lab.shell("a", "delete", job, "--json").stdout)["deleted"] == 1


def test_a_job_stays_while_another_machine_has_a_placeholder(lab, kernel):
    job = train(kernel, lab.enter(kernel, "two machines"))
    lab.plane("a").tag(job, add=["unfetched:0123abcd"])
    kernel.ok("%lakeshore fetch job")
    assert survives(lab, job)
    lab.plane("admin").tag(job, remove=["unfetched"])
    assert not survives(lab, job)


def test_a_backup_has_the_files_and_doctor_finds_missing_ones(tmp_path, monkeypatch):
    def write():
        Path("model.pt").write_text("model")
        run.write("empty").touch()
        return "empty"

    def files_finding(account):
        findings = json.loads(lab.shell(account, "doctor", "--json").stdout)
        return next(each for each in findings if each["check"] == "files")

    def back_up(name, *flags):
        return lab.shell("server", "backup", str(tmp_path / name), *flags)

    monkeypatch.chdir(tmp_path)
    with closed_lab(tmp_path) as lab:
        queue = lab.queue("a")
        job = queue.submit(thunk(write))
        queue.result(job, timeout=120)
        assert "verified, with 3 stored files" in back_up("whole").stdout
        assert "does not include" in back_up("bare", "--without-files").stderr

        storage = lab.home("server") / "storage"
        (content,) = (path for path in storage.glob("*/*/contents/*/*") if path.stat().st_size)
        content.unlink()
        with pytest.raises(FileNotFoundError, match=r"has lost model\.pt"):
            queue.fetch(job, "model.pt")
        for account in ("a", "server"):
            finding = files_finding(account)
            assert finding["state"] == "fault" and f"model.pt of job {job}" in finding["found"]
        assert json.loads(back_up("partial", "--json").stdout)["lost_files"] == [f"model.pt of job {job}"]

        lab.processes[0].terminate()
        lab.processes[0].wait()
        shutil.rmtree(lab.home("server"))
        shutil.copy(tmp_path / "whole", lab.home("server") / "dispatch.sqlite")
        lab.serve()
        assert queue.fetch(job, "model.pt").read_text() == "model"
        assert queue.fetch(job, "empty").read_text() == ""
        assert files_finding("server")["state"] == "ok"
