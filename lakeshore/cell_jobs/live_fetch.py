"""`%lakeshore fetch` for jobs of personal tokens, if some of them have not finished."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from typing import Final, NamedTuple, cast

from lakeshore.base.text import some
from lakeshore.cell_jobs.fetch import fetch
from lakeshore.cell_jobs.returned.delivery import has_rows
from lakeshore.keys import KeyNotFound
from lakeshore.operations.stored import StoredFacts, Written
from lakeshore.outputs import rows
from lakeshore.planes.base import capabilities, existing_row
from lakeshore.planes.content.progress import Bar
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.live_requests import LiveFile, matches
from lakeshore.planes.owners import user_of
from lakeshore.planes.remote import RemotePlane
from lakeshore.shipping import live_files
from lakeshore.shipping.conflicts import back_up
from lakeshore.shipping.manifest import FileOptions, Manifest
from lakeshore.shipping.returned import SMALL_BYTES, Returned, free_name, names_by_reason, noting_problem
from lakeshore.shipping.standby import is_control_plane
from lakeshore.states import TERMINAL
from lakeshore.tracking.accesses import unobserved
from lakeshore.wire.envelope import stored_envelope

_WAIT: Final = "To wait for the end and fetch the final versions, add --wait"


class _Version(NamedTuple):
    """A file as a running job has it."""

    row: JobRow
    file: LiveFile


def fetch_now(plane: Plane, ids: list[str], patterns: list[str], *, force: bool) -> Iterator[str]:
    """Download the present versions of the jobs' files, without waiting. Yield lines for the user.

    Raises
    ------
    KeyNotFound
        If no job has any of the files at present.
    """
    jobs = [existing_row(plane, id, "fetch") for id in ids] if is_control_plane(plane) else []
    unfinished = [row for row in jobs if row["state"] not in TERMINAL and row.get("owner")]
    present = _PresentFiles(cast(RemotePlane, plane), patterns)
    for row in unfinished:
        present.ask(row)
    if not present.unfinished:
        yield from fetch(plane, ids, patterns, force=force)
        return
    finished = [id for id in ids if id not in present.unfinished]
    final = {file.name for id in finished for file in StoredFacts.of(plane, id).written if file.content}
    of_final = [pattern for pattern in patterns if any(matches(name, pattern) for name in final)]
    has_final = bool(of_final if patterns else final)
    if not (has_final or present.versions or present.own_folders):
        raise KeyNotFound(f"{'. '.join(present.obstacles())}. {_WAIT}.")
    if has_final:
        yield from fetch(plane, finished, of_final, force=force)
    with unobserved():
        lines = list(present.download(final, force=force))
    yield from lines


class _PresentFiles:
    """The answers of the workers of unfinished jobs."""

    def __init__(self, plane: RemotePlane, patterns: list[str]) -> None:
        self._plane = plane
        self._patterns = patterns or ["."]
        self.unfinished: set[str] = set()
        self.versions: dict[str, _Version] = {}
        self.own_folders = defaultdict[str, list[str]](list)
        self._out_of_reach = defaultdict[str, list[str]](list)
        self._problems: list[str] = []

    def ask(self, row: JobRow) -> None:
        """Have the files of a job uploaded. Of the versions of several jobs, the newest is used."""
        id = row["id"]
        self.unfinished.add(id)
        try:
            answer = live_files.ask_worker(self._plane, row, self._patterns)
        except live_files.OutOfReach as obstacle:
            self._out_of_reach[str(obstacle)].append(id)
            return
        if answer is None:
            self.unfinished.remove(id)
            return
        if answer.own_folder is not None:
            self.own_folders[answer.own_folder].append(id)
        for file in answer.files:
            if file.name not in self.versions or file.modified_ns > self.versions[file.name].file.modified_ns:
                self.versions[file.name] = _Version(row, file)
        for why, names in names_by_reason(answer.problems).items():
            what = "anything" if names == ["."] else some(names)
            self._problems.append(f"could not fetch {what} from the running job {id}: {why}")

    def obstacles(self) -> list[str]:
        """Return a sentence for each reason why a file has not come."""
        return [*(f"job {some(ids)} {why}" for why, ids in self._out_of_reach.items()), *self._problems]

    def download(self, final: set[str], *, force: bool) -> Iterator[str]:
        """Put the files into the working directory, except those that have a `final` version there."""
        for folder, ids in self.own_folders.items():
            yield f"job {some(ids)} is running in {folder}, so its files are already there"
        if both := sorted(final & self.versions.keys()):
            yield f"a running job has also written {some(both)}. To get its version, fetch that job alone"
        versions = [each for name, each in self.versions.items() if name not in final]
        if versions:
            yield from _Placement(self._plane, force=force).run(versions)
        yield from self.obstacles()


class _Placement:
    """Applies the rules for the files of finished jobs to those of running ones."""

    def __init__(self, plane: RemotePlane, *, force: bool) -> None:
        self._plane = plane
        self._force = force
        self._returned = Returned(Path.cwd())
        self._fetched: list[_Version] = []
        self._current: list[str] = []
        self._own: list[str] = []
        self._renamed: list[str] = []
        self._problems: dict[str, str] = {}
        self._sent_with = cache(partial(_sent_contents, plane))

    def run(self, versions: list[_Version]) -> Iterator[str]:
        try:
            with Bar("fetching", max(1, sum(each.file.size_bytes for each in versions))) as bar:
                for version in versions:
                    bar.begin(partial(str, version.file.name), version.file.size_bytes)
                    bar.advance(0)
                    with noting_problem(self._problems, version.file.name):
                        self._place(version)
        finally:
            self._returned.save()
        return self._lines()

    def _place(self, version: _Version) -> None:
        row, file = version
        path = self._returned.project / file.name
        local = self._returned.compare(file.name, Written(*file[:3], None), None)
        if local == "own":
            local = self._returned.compare(file.name, None, self._sent_with(row["id"]).get(file.name))
        if local == "replaceable" and path.exists() and row.get("owner") != user_of(self._plane):
            local = "own"  # an admin's files are no earlier versions of a member's
        if local == "replaceable" and path.exists() and self._has_arrived_since(file.name, row):
            local = "own"  # the running job's version lacks what that job wrote
        if local == "current":
            self._current.append(file.name)
            return
        if local == "own":
            self._own.append(file.name)
        if local == "replaceable" or self._force:
            if local == "replaceable" and self._may_have_other_rows(version):
                self._replace_table(version, path)
            else:
                live_files.download(self._plane, row["id"], file, path, partial(back_up, path, local))
            live_files.note_live(self._returned, file.name, self._plane, row["id"])
            self._fetched.append(version)

    def _may_have_other_rows(self, version: _Version) -> bool:
        """Return whether the local file is a small table that has not come from this very job."""
        row, file = version
        path = self._returned.project / file.name
        if not rows.has_suffix(file.name, rows.ROWS) or not path.is_file():
            return False
        latest = self._returned.results.get(file.name)
        is_of_this_job = latest is not None and latest.origin.job.startswith(row["id"])
        return not is_of_this_job and max(file.size_bytes, path.stat().st_size) <= SMALL_BYTES

    def _replace_table(self, version: _Version, path: Path) -> None:
        """Download a table, and keep the local one under another name if that has other rows."""
        earlier = free_name(path)
        live_files.download(self._plane, version.row["id"], version.file, path, partial(path.rename, earlier))
        if has_rows(path.read_bytes(), earlier.read_bytes()):
            earlier.unlink()
        else:
            self._renamed.append(version.file.name)

    def _has_arrived_since(self, name: str, row: JobRow) -> bool:
        """Return whether a local file is the final version of a job that ended after this one had started."""
        latest = self._returned.results.get(name)
        is_final = latest is not None and bool(latest.origin.folder)
        return latest is not None and is_final and latest.origin.finished_at > (row["started_at"] or 0.0)

    def _lines(self) -> Iterator[str]:
        fetched = [each.file.name for each in self._fetched]
        if fetched:
            ids = list(dict.fromkeys(each.row["id"] for each in self._fetched))
            yield f"fetched the present version of {some(fetched)}. Job {some(ids)} is still running"
        if text := live_files.growing_text([each.file for each in self._fetched]):
            yield text
        if self._current:
            yield f"up to date for now: {some(self._current)}"
        if renamed := sorted({*self._own, *self._renamed}.intersection(fetched)):
            yield f"your earlier version of {some(renamed)} was kept, with .changed- in front of its name"
        if self._own and not self._force:
            own = some(self._own)
            yield f"kept your version of {own}, which differs from the job's. To replace it, add --force"
        for why, names in names_by_reason(self._problems).items():
            yield f"could not fetch {some(names)}: {why}"


def _sent_contents(plane: Plane, id: str) -> dict[str, str]:
    """Return the content name of each file that was sent with a job. The job's version may replace those."""
    envelope = stored_envelope(plane.envelope(id))
    store = capabilities(plane).content_store
    if envelope is None or store is None:
        return {}
    options = cast(FileOptions, envelope.cfg)
    sent: dict[str, str] = {}
    for option in filter(None, (options.get("files"), options.get("argument_files"))):
        sent |= {name: file.content for name, file in Manifest.read(option, store.load).files.items()}
    return sent | StoredFacts.of(plane, id).sent
