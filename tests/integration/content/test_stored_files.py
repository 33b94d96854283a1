"""A server deletes the files of deleted jobs, and keeps those of jobs that its database does not know."""

from __future__ import annotations

import contextlib
import hashlib
import io
import shutil
import time

import pytest
from support import postgres_server

from lakeshore import Dispatch, HttpDispatch
from lakeshore.cli.app import run
from lakeshore.planes.files import JOBS, job_key
from lakeshore.planes.postgres import PostgresDispatch
from lakeshore.planes.sqlite.admin import back_up
from lakeshore.server import Options, create_app
from lakeshore.server.file_backups import FileNotes
from lakeshore.server.files import FileRoutes
from lakeshore.server.run import background

pytestmark = pytest.mark.usefixtures("home")


class Server:
    def __init__(self, store, storage, stack):
        self.store = stack.enter_context(store)
        self.storage = storage
        self.app = create_app(store, Options(auth=False, storage=str(storage)))
        self.url = stack.enter_context(background(self.app))
        self.client = stack.enter_context(contextlib.closing(HttpDispatch(self.url)))

    def finish(self, id):
        self.store.submit("q", b"e", id=id)
        claimed = self.store.claim("q", "w")
        data = id.encode()
        self.client.put_file(
            JOBS, job_key(id, "f"), io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest()
        )
        self.store.ack(id, "w", fence=claimed.fence)

    def sweep(self, days):
        later = time.time() + days * 86400
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "time", lambda: later)
            self.app.context.notes.forget(older_than=0)
            FileRoutes(self.app.context).sweep()

    def stored(self):
        return {file.read_text() for file in self.storage.glob("**/contents/*/*")}


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_the_files_of_jobs_that_were_pruned_in_the_database_are_swept(tmp_path, monkeypatch, kind):
    is_file = kind == "sqlite"
    store = Dispatch(tmp_path / "d.sqlite") if is_file else PostgresDispatch(postgres_server.shared().fresh())
    with contextlib.ExitStack() as stack:
        server = Server(store, tmp_path / "storage", stack)
        with monkeypatch.context() as earlier_version:
            earlier_version.setattr(FileNotes, "add", lambda self, id: None)
            server.finish("earlier")
        server.sweep(2)
        server.finish("pruned")
        assert store.prune(older_than=0) == 2
        server.finish("kept")
        server.sweep(0)
        assert server.stored() == {"earlier", "pruned", "kept"}
        server.sweep(5)
        assert server.stored() == {"kept"}


def test_the_files_of_jobs_after_a_backup_are_only_deleted_on_request(tmp_path, capsys, caplog):
    with contextlib.ExitStack() as stack:
        server = Server(Dispatch(tmp_path / "d.sqlite"), tmp_path / "storage", stack)
        server.finish("reused")
        server.store.prune(older_than=0)
        server.finish("old")
        back_up(server.store, tmp_path / "backup.sqlite")
        server.finish("new")
        server.finish("reused")
    with contextlib.ExitStack() as stack:
        restored = shutil.copy(tmp_path / "backup.sqlite", tmp_path / "restored.sqlite")
        server = Server(Dispatch(restored), tmp_path / "storage", stack)
        server.sweep(5)
        assert "--unknown-files" in caplog.text
        assert server.client.delete(["new"]).n_jobs == 0
        assert server.stored() == {"old", "new", "reused"}
        capsys.readouterr()
        assert run(["prune", "--older-than", "1d", "--plane", server.url]) == 0
        assert "--unknown-files" in capsys.readouterr().err
        for options in ["--dry-run"], ["--older-than", "1d"]:
            assert run(["prune", "--unknown-files", *options, "--plane", server.url]) == 0
            assert server.stored() == {"old", "new", "reused"}
        assert run(["prune", "--unknown-files", "--plane", server.url]) == 0
        assert server.stored() == {"old"}
