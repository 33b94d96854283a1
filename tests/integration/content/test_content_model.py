"""The content store against a model: whatever happens to a store, it keeps exactly the data that is needed.

``LONG_TESTS=1`` runs 500 sequences instead of 12.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import shutil
import tempfile
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from support.long_form import LONG
from support.small_disk import SmallDisk, mounted

from lakeshore import Dispatch, DispatchError
from lakeshore.errors import ContentError
from lakeshore.planes.content.store import KEPT_PREFIX, Use
from lakeshore.planes.sqlite.admin import back_up
from lakeshore.planes.sqlite.transfer import SqliteEndpoint
from lakeshore.planes.store.transfer import transfer
from lakeshore.wire import Envelope, pack
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

BYTES = {name_of(Source.of(data)): data for data in (random.Random(n).randbytes(20_000) for n in range(6))}
NOTEBOOK = Use("upload", f"{KEPT_PREFIX}notebook")
contents = st.sampled_from(list(BYTES))
choices = st.integers(0, 100)


def choose(items, choice):
    return sorted(items)[choice % len(items)]


def submit(plane, id, name):
    upload = Use("upload", id)
    try:
        plane.content_store.put(upload, {name: Source.of(BYTES[name])})
        plane.submit("q", Envelope(id, {"kind": "ref"}, pack([]), pack({}), content=[name]).to_bytes(), id=id)
    finally:
        plane.content_store.release(upload)


class Life(RuleBasedStateMachine):
    def __init__(self, disk):
        super().__init__()
        self.disk = disk
        self.folder = Path(tempfile.mkdtemp(dir=disk))
        self.numbers = itertools.count()
        self.path = self.new_path()
        self.plane = Dispatch(self.path)
        self.jobs = {}  # the arguments and results of each job
        self.running = {}  # the fence of each running job
        self.snapshots = {}
        self.unfetched = set()
        self.earlier_backup = None

    def teardown(self):
        self.plane.close()
        shutil.rmtree(self.folder)

    def new_path(self):
        return self.folder / f"{next(self.numbers)}.sqlite"

    def move_to(self, path):
        self.plane.close()
        for old in self.folder.glob(f"{self.path.name}*"):
            shutil.rmtree(old) if old.is_dir() else old.unlink()
        self.path = path
        self.plane = Dispatch(path)

    def needed(self):
        return set().union(*self.jobs.values(), self.snapshots.values(), self.unfetched)

    def finished(self):
        return self.jobs.keys() - self.running.keys()

    def put(self, kind, id, name):
        use = Use(kind, id, "w", self.running[id])
        self.plane.content_store.put(use, {name: Source.of(BYTES[name])})
        return use

    # Jobs and notebooks

    @rule(argument=contents, result=st.none() | contents)
    def start(self, argument, result):
        id = f"job-{next(self.numbers)}"
        submit(self.plane, id, argument)
        self.jobs[id] = {argument}
        while (claimed := self.plane.claim("q", "w", lease=3600)) is not None:  # a move ends all leases
            self.running[claimed.id] = claimed.fence
        if result is not None:
            self.finish(sorted(self.running).index(id), result)

    @precondition(lambda self: self.running)
    @rule(choice=choices, name=contents)
    def take_a_snapshot(self, choice, name):
        id = choose(self.running, choice)
        use = self.put("checkpoint", id, name)
        self.plane.checkpoint(id, "w", frame=b"saved", fence=use.fence)
        self.plane.content_store.release(use, keep=[name])
        self.snapshots[id] = name

    @precondition(lambda self: self.running)
    @rule(choice=choices, name=contents)
    def finish(self, choice, name):
        id = choose(self.running, choice)
        self.put("job", id, name)
        self.plane.ack(id, "w", fence=self.running.pop(id))
        self.jobs[id].add(name)
        self.snapshots.pop(id, None)

    @precondition(lambda self: self.finished())
    @rule(choice=choices)
    def leave_variables_unfetched(self, choice):
        self.unfetched = set(self.jobs[choose(self.finished(), choice)])
        assert self.plane.content_store.hold(NOTEBOOK, self.unfetched) == {}
        self.plane.content_store.release(NOTEBOOK, keep=self.unfetched)

    # Freeing space

    @contextlib.contextmanager
    def maybe_full(self, is_full):
        try:
            if is_full:
                self.plane.close()
                SmallDisk(self.disk).fill(0)
                self.plane = Dispatch(self.path)
                SmallDisk(self.disk).fill(0)
            yield
        finally:
            (self.disk / "filler").unlink(missing_ok=True)

    @rule(is_full=st.booleans())
    def prune(self, is_full):
        with self.maybe_full(is_full):
            assert self.plane.prune(older_than=0) == len(self.finished())
        self.jobs = {id: self.jobs[id] for id in self.running}
        assert {name for name in BYTES if self.plane.content_store.is_sound(name)} == self.needed()

    @precondition(lambda self: self.jobs)
    @rule(choice=choices, is_full=st.booleans())
    def delete(self, choice, is_full):
        id = choose(self.jobs, choice)
        with self.maybe_full(is_full):
            assert self.plane.delete([id]).n_jobs == (id not in self.running)
        if id not in self.running:
            del self.jobs[id]
            assert self.plane.content_store.folder.names().keys() <= self.needed()

    @rule(name=contents)
    def submit_to_a_full_disk(self, name):
        with self.maybe_full(True), pytest.raises(DispatchError, match=r"disk|space"):
            submit(self.plane, "refused", name)
        self.plane.content_store.release(Use("upload", "refused"))
        assert self.plane.get("refused") is None

    # Copies

    @rule(choice=choices, how=st.sampled_from(["absent", "short", "preallocated"]))
    def copy_while_in_use(self, choice, how):
        files = [
            self.plane.content_store.folder.path / name for name in self.plane.content_store.folder.names()
        ]
        self.plane.close()
        path = shutil.copy(self.path, self.new_path())
        with Dispatch(path) as plane, contextlib.ExitStack() as stack:
            folder = plane.content_store.folder.path
            rests = {}
            for file in files if how != "absent" else ():
                folder.mkdir(parents=True, exist_ok=True)
                copy = stack.enter_context((folder / file.name).open("wb", buffering=0))
                copy.write(BYTES[file.name][:choice])
                copy.truncate(file.stat().st_size if how == "preallocated" else choice)
                rests[copy] = BYTES[file.name][choice:]
            for name in self.needed():
                with contextlib.suppress(ContentError):
                    plane.content_store.load(name)
                with contextlib.suppress(ContentError):
                    plane.content_store.fetch(name, suspect=True)
            list(plane.checks())
            plane.prune(older_than=3600)
            for copy, rest in rests.items():
                copy.write(rest)
            for file in files if how == "absent" else ():
                folder.mkdir(parents=True, exist_ok=True)
                if file.name in self.needed():
                    shutil.copy(file, folder)
        self.move_to(path)

    @rule()
    def restore_a_new_backup(self):
        path = self.new_path()
        back_up(self.plane, path)
        self.earlier_backup = shutil.copy(path, self.new_path())
        self.move_to(path)
        self.unfetched = set()  # a backup has no notebooks

    @rule()
    def migrate(self):
        path = self.new_path()
        with (
            contextlib.closing(SqliteEndpoint(self.path)) as source,
            contextlib.closing(SqliteEndpoint(path, is_target=True)) as target,
        ):
            transfer(source, target, lapse=True)
        self.move_to(path)

    @rule(name=contents, uses_backup=st.booleans())
    def use_another_database_for_a_while(self, name, uses_backup):
        self.plane.close()
        aside = self.path.rename(self.new_path())
        if uses_backup and self.earlier_backup is not None:
            shutil.copy(self.earlier_backup, self.path)
            with Dispatch(self.path) as other:
                other.prune(older_than=0)
                for shared in BYTES if other.content_store.folder.path.exists() else ():
                    other.content_store.folder.set_shared(shared, False)
        else:
            with Dispatch(self.path) as other:
                submit(other, "other", name)
                other.cancel("other")
                other.prune(older_than=0)
                other.content_store.folder.set_shared(name, False)
        aside.replace(self.path)
        self.plane = Dispatch(self.path)

    @precondition(lambda self: self.jobs)
    @rule(choice=choices)
    def damage_and_repair(self, choice):
        name = min(self.jobs[choose(self.jobs, choice)])
        store = self.plane.content_store
        store.fetch(name)
        (store.folder.path / name).write_bytes(BYTES[name][::-1])
        with pytest.raises(ContentError, match=name[:12]):
            back_up(self.plane, self.new_path())
        self.start(name, None)

    @invariant()
    def everything_that_is_needed_can_be_read(self):
        for name in self.needed():
            assert self.plane.content_store.load(name) == BYTES[name]
        assert not [
            found for found in self.plane.checks() if (found.check, found.state) == ("content", "fault")
        ]


def test_a_store_keeps_exactly_what_is_needed(tmp_path, home):
    options = settings(max_examples=500 if LONG else 12, stateful_step_count=25)
    with mounted(tmp_path / "disk", 12) as disk:
        run_state_machine_as_test(lambda: Life(disk.path), settings=options)
