"""Data behind a symbolic link in a member's project stays where it is, if the workers can read it there."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.lab_machine import needs_sshd
from support.team import CLI, Lab
from support.waiting import wait_until

from lakeshore import LakeshoreError
from lakeshore.shipping.linked_data import Account, accounts_of
from lakeshore.shipping.manifest import MODEST_FILES
from lakeshore.shipping.owner_trees.tree import take_links
from lakeshore.shipping.shipment import Shipment
from lakeshore.shipping.standby import StandbyLimits

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
SIZE = 2_000_000
MEMBER = 60_097
RUN = "%%lakeshore run gpu --allow-pickled"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """A lab whose worker cannot enter the members' projects, and the kernel of a member."""
    with pytest.MonkeyPatch.context() as patch:
        with contextlib.closing(Lab(tmp_path_factory.mktemp("lab"), patch)) as lab:
            lab.serve()
            words = ["worker", "start", "gpu", "--allow-pickled", "--grace", "1"]
            command = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", *CLI, *words]
            env = os.environ | lab.env("service") | {"HOME": str(lab.home("service"))}
            lab.processes.append(subprocess.Popen(command, env=env, cwd=lab.home("service")))
            lab.kernel = lab.notebook("a")
            wait_until(lab.plane("a").workers, 120)
            yield lab


@pytest.fixture
def data(tmp_path):
    """A data set, to which the link ``data`` in the directory ``project`` leads."""
    (tmp_path / "set").mkdir()
    (tmp_path / "set" / "train.bin").write_bytes(os.urandom(SIZE))
    (tmp_path / "project").mkdir(mode=0o700)
    (tmp_path / "project" / "data").symlink_to(tmp_path / "set")
    return tmp_path / "set"


@pytest.fixture
def kernel(shared, data):
    project = data.with_name("project")
    os.chown(project, MEMBER, MEMBER)
    shared.kernel.ok(f"from pathlib import Path; os.chdir({str(project)!r})")
    return shared.kernel


def stored_bytes(lab):
    files = (path for name in ("server", "service") for path in lab.home(name).rglob("*"))
    return sum(path.lstat().st_size for path in files if ".sqlite" not in path.name)


def submitted(lab, body):
    job = eval(lab.kernel.ok(f"%%lakeshore submit gpu -q\ndef f():\n    {body}\njob = f()", "job"))
    return lab.queue("a").result(job, timeout=120)


def manifest_of(data, source, accounts=None):
    accounts = frozenset([Account.of(os.getpid())]) if accounts is None else accounts
    limits = StandbyLimits(2 * MODEST_FILES, 100 * SIZE, accounts=accounts)
    # Unlike a cell, a notebook does not get the modules that other tests have imported.
    return Shipment(data.with_name("project"), [], [source], kind="notebook", standby=limits).manifest


@needs_sshd
def test_a_job_reads_linked_files_in_place_and_gets_those_that_its_worker_cannot_read(shared, kernel, data):
    (data / "deep").mkdir()
    (data / "deep" / "more").symlink_to(data.with_name("other"))
    data.with_name("other").mkdir()
    (data / "deep" / "more" / "test.bin").write_bytes(os.urandom(SIZE))
    (data / "private.txt").write_text("sent")
    os.chown(data / "private.txt", MEMBER, MEMBER)
    (data / "private.txt").chmod(0o600)
    before = stored_bytes(shared)
    body = "return {p.name: [p.is_symlink(), len(p.read_bytes())] for p in Path('data').rglob('*.*')}"
    expected = {"train.bin": [True, SIZE], "test.bin": [True, SIZE], "private.txt": [False, 4]}
    assert submitted(shared, body) == expected
    assert stored_bytes(shared) - before < SIZE


@needs_sshd
def test_a_cell_that_writes_to_linked_data_gets_a_copy_and_its_files_come_back(shared, kernel, data):
    assert kernel.ok(f"{RUN}\nis_link = os.path.islink('data/train.bin')", "is_link") == "True"
    os.chown(data, MEMBER, MEMBER)
    os.chown(data / "train.bin", MEMBER, MEMBER)
    kernel.ok(
        f"{RUN}\nwith open('data/train.bin', 'ab') as f: f.write(b'x')\n!echo 1 > data/cache.txt\ndel f"
    )
    assert kernel.ok("len(Path('data/train.bin').read_bytes())") == str(SIZE + 1)
    assert sorted(os.listdir(data)) == [".changed-train.bin", "cache.txt", "train.bin"]


@needs_sshd
@pytest.mark.long
def test_a_new_kernel_reuses_a_cell_until_its_linked_data_changes(shared, kernel, data):
    def run_in_new_kernel():
        new = shared.notebook("a")
        new.reuses = True
        new.ok(f"from pathlib import Path; os.chdir({str(data.with_name('project'))!r})")
        n_bytes = new.ok(f"{RUN}\nn = len(Path('data/train.bin').read_bytes())", "n")
        new.close()
        return int(n_bytes), shared.plane("a").invocations("gpu", limit=1)[0]["id"]

    first = run_in_new_kernel()
    assert run_in_new_kernel() == first
    (data / "train.bin").write_bytes(os.urandom(SIZE + 1))
    assert run_in_new_kernel()[0] == SIZE + 1


@needs_sshd
@pytest.mark.long
def test_a_directory_with_many_files_is_one_link_also_in_a_sweep(shared, kernel, data):
    for n in range(MODEST_FILES):
        (data / f"{n}.txt").touch()
    body = "return [os.path.islink('data'), len(os.listdir('data'))]"
    assert submitted(shared, body) == [True, MODEST_FILES + 1]
    cell = "n = len(os.listdir(name)) if name == 'data' else len(Path(name).read_bytes())\nprint('n is', n)"
    queue = shared.queue("a")

    def sweep(options, n_jobs):
        kernel.ok(f"{RUN} --grid {options}\nname = None\n{cell}")
        jobs = [row["id"] for row in queue.plane.invocations("gpu", limit=n_jobs)]
        wait_until(lambda: all(queue.plane.get(job)["finished_at"] for job in jobs), 120)
        return [int(re.search(r"n is (\d+)", str(list(queue.logs(job))))[1]) for job in reversed(jobs)]

    assert sweep("name=['data/train.bin','data','./data/train.bin']", 3) == [SIZE, MODEST_FILES + 1, SIZE]
    assert sweep("name=['data/train.bin'] --share-files", 1) == [SIZE]
    assert len(os.listdir(data)) == MODEST_FILES + 1


@needs_sshd
@pytest.mark.long
def test_a_job_stops_if_the_path_leads_to_other_data_on_its_worker(shared, kernel, data):
    code = "def f():\n    return Path('data/train.bin').read_bytes()\njob = f()"
    job = eval(kernel.ok(f"%%lakeshore submit gpu -q --delay 8\n{code}", "job"))
    data.rename(data.with_name("moved"))
    data.mkdir()
    (data / "train.bin").write_text("other")
    with pytest.raises(LakeshoreError, match=r"data/train\.bin"):
        shared.queue("a").result(job, timeout=120)
    assert "this worker cannot" in str(list(shared.queue("a").logs(job)))


def test_a_worker_on_another_machine_does_not_follow_a_link(data):
    manifest = manifest_of(data, "open('data/train.bin')")
    assert (list(manifest.in_place), manifest.files) == (["data/train.bin"], {})
    notes = []
    assert take_links(manifest, notes.append, is_near=False) == {}
    assert "data/train.bin" in manifest.listed
    assert "data/train.bin was not sent" in notes[0]


def test_an_unknown_worker_gets_the_file_too_and_uses_it_unless_its_link_leads_to_the_same(data):
    notes = []
    manifest = manifest_of(data, "open('data/train.bin')", frozenset())
    assert not take_links(manifest, notes.append, is_near=False)
    assert list(manifest.files) == ["data/train.bin"]
    assert take_links(manifest, notes.append, is_near=True)
    assert not manifest.files
    manifest = manifest_of(data, "open('data/train.bin')", frozenset())
    (data / "train.bin").write_text("edited")
    assert not take_links(manifest, notes.append, is_near=True)
    assert (list(manifest.files), notes) == (["data/train.bin"], [])


@pytest.mark.parametrize("cause", ["mode", "mount", "small", "included"])
def test_data_is_sent_unless_the_workers_certainly_read_it(data, cause):
    account = Account.of(os.getpid())
    if cause == "mode":
        data.chmod(0o700)
        account = account._replace(user=MEMBER, groups=frozenset())
    elif cause == "mount":
        account = account._replace(mounts=account.mounts | {(str(data), "0:99", "/")})
    elif cause == "small":
        (data / "train.bin").write_text("small")
    elif cause == "included":
        Path(data.with_name("project"), ".lakeshoreinclude").write_text("data\n")
    manifest = manifest_of(data, "open('data/train.bin')", frozenset([account]))
    assert (list(manifest.files), manifest.in_place) == (["data/train.bin"], {})


@needs_sshd
def test_only_current_workers_of_this_machine_count(shared):
    (worker,) = shared.plane("a").workers()
    assert accounts_of([worker])
    assert not accounts_of([worker, worker | {"version": "0.5.0"}])
    assert not accounts_of([worker, worker | {"worker_id": "laptop-7"}])
