"""Jobs and kernels follow the same rules when their files come back from a host."""

import contextlib
import os
import shutil
import time
from pathlib import Path

import pytest
from unit.kernel.test_mirror import Kernel, contents, write
from unit.planes_http.real_server import RealServer

from lakeshore import HttpDispatch
from lakeshore.agent.layout import Layout
from lakeshore.agent.serve import job_file_routes
from lakeshore.cell_jobs import fetch
from lakeshore.cell_jobs.returned.delivery import JobFiles
from lakeshore.cells.stored import Stored
from lakeshore.operations.stored import Written
from lakeshore.shipping.chunks import Drafts
from lakeshore.shipping.manifest import content_name
from lakeshore.shipping.returned import Returned
from lakeshore.shipping.written_files import Snapshot
from lakeshore.tracking import inotify

pytestmark = pytest.mark.slow

UNSENT = "id_rsa"


class KernelHost:
    def __init__(self, stack, home, near):
        self.near = near
        self.far = home.joinpath("agent", "work", "notebooks", *near.parts[1:])
        self.kernel = stack.enter_context(contextlib.closing(Kernel(home, near, "a", "")))
        self.said = self.kernel.said

    def begin(self):
        self.kernel.cell()

    def end(self):
        self.kernel.receiver.collect(is_busy=False)

    def fetch(self, name):
        self.kernel.receiver.fetch([name], print)


class JobHost:
    def __init__(self, stack, home, near):
        self.near = near
        self.far = home / "host"
        server = stack.enter_context(RealServer())
        server.app.routes.extend(job_file_routes(server.app.context, Layout(home)))
        self.plane = stack.enter_context(contextlib.closing(HttpDispatch(server.url)))
        self.said = []

    def begin(self):
        shutil.copytree(self.near, self.far, ignore=shutil.ignore_patterns(UNSENT), dirs_exist_ok=True)
        self.sent = {"files": {name: content_name(name) for name in contents(self.far)}, "at": time.time()}
        self.before = Snapshot(self.far)
        while self.near.stat().st_ctime <= self.sent["at"]:  # file times lag behind the clock
            self.near.touch()

    def end(self):
        report = self.before.report(self.before.changed([]), self.sent["files"], lambda path, key: False)
        report["written"] = [Written(*fields) for fields in report["written"]]
        self.row = {"state": "succeeded", "submitted_at": self.sent["at"], "finished_at": time.time()}
        self.stored = Stored(self.plane, "a", folder=str(self.far), has_listed_files=True, **report)
        self.said += fetch.bring_back(self.row, self.stored, self.sent)

    def fetch(self, name):
        returned = Returned(self.near)
        latest = fetch._latest_versions([JobFiles(self.row, self.stored, returned, {})])
        self.said += fetch._fetch_chosen(self.plane, [latest[name]], returned, force=True)


@pytest.fixture(params=[JobHost, KernelHost])
def host(request, home, tmp_path, monkeypatch):
    """A cell that has begun on a host, with all local files but one."""
    near = tmp_path / "laptop/project"
    write(near, dict.fromkeys(["sent", "edited", UNSENT], "old"))
    monkeypatch.chdir(near)
    monkeypatch.setattr(inotify, "of_process", lambda: None)
    with contextlib.ExitStack() as stack:
        host = request.param(stack, home, near)
        host.begin()
        yield host


def test_written_files_replace_only_what_the_host_has_had(host):
    write(host.near, {"edited": "mine", "created": "mine"})
    write(host.far, dict.fromkeys(["sent", "edited", "created", UNSENT, "out/new"], "the host's"))
    host.end()
    kept = {"edited": "mine", "created": "mine", f".changed-{UNSENT}": "old"}
    assert contents(host.near) == dict.fromkeys(["sent", UNSENT, "out/new"], "the host's") | kept
    assert all(name in " ".join(host.said) for name in ("edited", "created", UNSENT))


def test_a_removal_keeps_a_copy_and_spares_an_edit(host, home):
    write(host.far, dict.fromkeys(["recent", "purged"], "output"))
    os.utime(host.far / "purged", (1, 1))
    host.end()
    host.begin()
    write(host.near, {"edited": "mine"})
    for name in ("sent", "edited", "recent", "purged"):
        (host.far / name).unlink()
    host.end()
    assert contents(host.near) == {"edited": "mine", UNSENT: "old"}
    assert contents(home / "removed") == {"a/sent": "old", "a/purged": "output", "outputs/a/recent": "output"}
    assert all(text in " ".join(host.said) for text in ("edited", "removed/a", "removed/outputs/a"))


def test_a_fetch_keeps_the_edit_that_it_replaces(host):
    write(host.near, {"edited": "mine"})
    write(host.far, {"edited": "the host's"})
    host.end()
    host.fetch("edited")
    assert [Path(name).read_text() for name in ("edited", ".changed-edited")] == ["the host's", "mine"]
    assert ".changed-" in host.said[-1]


def test_a_file_that_is_saved_during_its_download_stays(host, monkeypatch):
    def add(*arguments, add=Drafts.add):
        write(host.near, {"saved": "mine"})
        Path("saved").replace("sent")
        return add(*arguments)

    monkeypatch.setattr(Drafts, "add", add)
    write(host.far, {"sent": "the host's"})
    host.end()
    assert contents(host.near) == {"sent": "mine", "edited": "old", UNSENT: "old"}
    assert "sent" in host.said[-1]


def test_a_file_that_changes_during_its_download_is_not_mixed(host, monkeypatch):
    def add(*arguments, add=Drafts.add):
        write(host.far, {"model": "2" * (10 << 20)})
        return add(*arguments)

    monkeypatch.setattr(Drafts, "add", add)
    write(host.far, {"model": "1" * (9 << 20)})
    host.end()
    assert set(contents(host.near)) == {"sent", "edited", UNSENT}


def test_files_of_all_sizes_keep_their_times_and_modes(host):
    sizes = {"empty": 0, "five": 5 << 20, "six": 6 << 20, "eight": 8 << 20, "large": 17 << 20}
    for name, n_bytes in sizes.items():
        (host.far / name).write_bytes(os.urandom(n_bytes))
    (host.far / "five").chmod(0o700)
    host.end()
    assert not Path("large").exists()
    host.fetch("large")
    for name in sizes:
        assert content_name(name) == content_name(host.far / name)
        assert Path(name).stat().st_mtime_ns == (host.far / name).stat().st_mtime_ns
    assert [name for name in sizes if os.access(name, os.X_OK)] == ["five"]
