"""`fetch` gives the present version of a running job's file, or says at once why it cannot."""

import textwrap

import psutil
import pytest
from support.closed_lab import closed_lab, needs_setpriv
from support.waiting import wait_until

from lakeshore.keys import KeyNotFound

pytestmark = needs_setpriv


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with closed_lab(tmp_path_factory.mktemp("lab")) as lab:
        yield lab


@pytest.fixture(scope="module")
def kernel(lab):
    return lab.notebook("a")


@pytest.fixture
def project(lab, kernel, request):
    yield lab.enter(kernel, request.node.name)
    for row in lab.plane("a").invocations(state="running"):
        lab.plane("a").cancel(row["id"])


def start(kernel, body, queue="gpu"):
    """Submit a job, and return its id once it has signalled "ready"."""
    function = textwrap.indent(textwrap.dedent(body).strip(), "    ")
    kernel.ok(f"%%lakeshore submit {queue} -q\ndef train():\n{function}\njob = train()", "wait_for('ready')")
    return kernel.literal("str(job)")


def read_in_job(kernel, lab, name):
    kernel.ok(
        f"%%lakeshore submit gpu -q\ndef read():\n    return Path({name!r}).read_text()\nlater = read()"
    )
    return lab.queue("a").result(kernel.literal("str(later)"), timeout=120)


EPOCHS = """
Path("last.ckpt").write_text("first epoch")
signal("ready")
wait_for("go on")
Path("last.ckpt").write_text("last epoch")
"""


def test_the_final_version_replaces_the_present_one(lab, kernel, project):
    (project / "last.ckpt").write_text("sent with the job")
    job = start(kernel, EPOCHS)
    assert "still running" in kernel.run("%lakeshore fetch job last.ckpt").text
    assert (project / "last.ckpt").read_text() == "first epoch"
    assert "up to date" in kernel.run("%lakeshore fetch job").text
    assert lab.plane("a").get(job)["tags"] == []
    kernel.ok("signal('go on')", "%lakeshore fetch job --wait")
    assert {path.name: path.read_text() for path in project.iterdir()} == {"last.ckpt": "last epoch"}


@pytest.mark.parametrize("is_deleted", [False, True])
def test_the_next_job_gets_the_final_version_whatever_becomes_of_the_copy(lab, kernel, project, is_deleted):
    job = start(kernel, EPOCHS)
    assert lab.shell("a", "fetch", job, "last.ckpt", str(project)).returncode == 0
    assert (project / "last.ckpt").read_text() == "first epoch"
    if is_deleted:
        (project / "last.ckpt").unlink()
    kernel.ok("signal('go on')")
    lab.queue("a").result(job, timeout=120)
    assert read_in_job(kernel, lab, "last.ckpt") == "last epoch"
    kernel.ok("%lakeshore wait job")
    assert {path.name: path.read_text() for path in project.iterdir()} == {"last.ckpt": "last epoch"}


def test_an_edited_copy_stays(kernel, project):
    start(kernel, EPOCHS)
    (project / "last.ckpt").write_text("mine")
    assert "kept your version" in kernel.run("%lakeshore fetch job").text
    kernel.ok("%lakeshore fetch job --force")
    texts = {path.name: path.read_text() for path in project.iterdir()}
    assert texts == {"last.ckpt": "first epoch", ".changed-last.ckpt": "mine"}


def test_logs_come_while_they_grow_but_half_a_checkpoint_never_does(lab, kernel, project):
    job = start(
        kernel,
        """
        import ctypes
        os.makedirs("runs/a")
        log, checkpoint = open("runs/a/events.out.tfevents.1", "wb", 0), open("runs/model.pt", "wb", 0)
        log.write(b"1")
        checkpoint.write(b"half")
        signal("ready")
        wait_for("go on")
        log.write(b"2")
        checkpoint.write(b" and half")
        checkpoint.close()
        signal("saved")
        ctypes.PyDLL(None).sleep(600)  # it holds the GIL
        """,
    )
    text = kernel.run("%lakeshore fetch job runs").text
    assert "runs/model.pt" in text and "would be incomplete" in text and "still writing to runs/a/" in text
    assert not (project / "runs/model.pt").exists()
    with (project / "runs/a/events.out.tfevents.1").open("rb") as followed:
        assert followed.read() == b"1"
        kernel.ok("signal('go on')", "wait_for('saved')", "%lakeshore fetch job")
        assert followed.read() == b"2"
    assert (project / "runs/model.pt").read_text() == "half and half"
    assert (lab.queue("a").fetch(job, "runs") / "model.pt").read_text() == "half and half"
    assert lab.shell("a", "fetch", job).stdout.strip() == str(
        lab.home("a") / ".lakeshore/running-files" / job
    )


def test_a_file_that_is_rewritten_all_the_time_comes_whole(lab, kernel, project):
    job = start(
        kernel,
        """
        for n in range(10**6):
            with open("state.bin", "wb", 0) as file:
                for _ in range(20):
                    file.write(bytes([n % 256]) * 1000)
                    time.sleep(0.002)
            signal("ready")
            time.sleep(0.3)
        """,
    )
    for _ in range(3):
        data = lab.queue("a").fetch(job, "state.bin").read_bytes()
        assert data == data[:1] * 20_000 and data


def test_what_cannot_be_fetched_is_explained(lab, kernel, project):
    (project / "input.txt").write_text("input")
    job = start(
        kernel,
        """
        Path(".env").write_text(Path("input.txt").read_text())
        Path("../beside").touch()
        Path("link").symlink_to(".env")
        Path("model.pt").touch()
        signal("ready")
        wait_for("never")
        """,
    )
    reasons = {".env": "hidden", "../beside": "outside", "/etc/passwd": "outside", "link": "link"}
    for name, reason in (reasons | {"best.pt": "not written it yet", "input.txt": "started with"}).items():
        told = kernel.run(f"%lakeshore fetch job {name}")
        assert told.error == "KeyNotFound" and reason in str(told)
    kernel.ok("%lakeshore fetch job")
    assert sorted(path.name for path in project.iterdir()) == ["input.txt", "model.pt"]
    kernel.ok("%lakeshore share job")
    with pytest.raises(KeyNotFound, match="belongs to a"):
        lab.queue("b").fetch(job, "model.pt")
    kernel.ok("%%lakeshore submit gpu -q\ndef second():\n    pass\nqueued = second()")
    assert "is queued" in str(kernel.run("%lakeshore fetch queued"))


def test_the_files_of_an_earlier_job_are_not_those_of_a_running_cell(lab, kernel, project):
    job = start(kernel, 'Path("earlier.pt").write_bytes(bytes(2**21))\nsignal("ready")')
    lab.queue("a").result(job, timeout=120)
    cell = "os.system('echo text > own.txt')\nsignal('saved')\nwait_for('never')"
    kernel.ok(f"%%lakeshore run gpu --allow-pickled --background\n{cell}", "wait_for('saved')")
    kernel.ok("%lakeshore fetch _lakeshore")
    assert [path.name for path in project.iterdir()] == ["own.txt"]


def test_a_job_in_the_own_directory_has_nothing_to_fetch(kernel, project):
    project.chmod(0o777)
    start(kernel, EPOCHS)
    told = kernel.run("%lakeshore fetch job last.ckpt")
    assert told.error is None and "already there" in told.text


def test_an_interrupt_leaves_the_job_alone_and_a_silent_worker_is_named(lab, kernel, project):
    job = start(kernel, EPOCHS)
    supervisor = psutil.Process(lab.processes[1].pid)
    processes = [supervisor, *supervisor.children()]
    for process in processes:
        process.suspend()
    try:
        request = kernel.send("%lakeshore fetch job")
        wait_until(lambda: lab.plane("a").get(job)["tags"], 60)
        kernel.interrupt()
        assert kernel.wait(request).error is not None
        assert lab.plane("a").get(job)["tags"] == []
        assert "does not answer" in str(kernel.run("%lakeshore fetch job"))
    finally:
        for process in processes:
            process.resume()
    kernel.ok("%lakeshore fetch job")
    assert (project / "last.ckpt").read_text() == "first epoch"
