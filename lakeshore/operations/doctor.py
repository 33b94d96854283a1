"""The checks that `doctor` runs."""

from __future__ import annotations

import contextlib
import importlib.metadata
import platform
import shlex
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from lakeshore.base.text import duration, plural, size, some
from lakeshore.errors import DispatchError, LakeshoreError, NotSupported, PlaneUnavailable
from lakeshore.inventory import current_inventory
from lakeshore.operations.disk_use import parts_of
from lakeshore.operations.mismatch import described_workers, mismatch
from lakeshore.operations.space import space_of
from lakeshore.operations.status import limits_of
from lakeshore.operations.takers import Takers, advice_for_member
from lakeshore.operations.why import Render, Suggestion, absence_of, why
from lakeshore.planes import lasting_python
from lakeshore.planes.base import BasePlane, capabilities
from lakeshore.planes.content.folder import cache_capacity, cached_files
from lakeshore.planes.contract import Plane, check_name
from lakeshore.planes.file_checks import check_on_server
from lakeshore.planes.health import Finding
from lakeshore.planes.hosted import Destination, host_of
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.limits import Limits
from lakeshore.planes.owners import user_of
from lakeshore.planes.requirements import Requirements, listed
from lakeshore.planes.space import has_lost_variables
from lakeshore.planes.sqlite.connection import check_sqlite_version
from lakeshore.planes.store.content_health import FILE_RATE, HASH_SECONDS, REPAIR
from lakeshore.planes.workers import PRESENT_SECONDS, DescribedWorker, is_automatic, is_gone
from lakeshore.states import State
from lakeshore.version import __version__
from lakeshore.wire.content import size_of
from lakeshore.wire.envelope import content_in

CLOCK_SECONDS: Final = 60.0
_CHECKED_JOBS: Final = 100
_COMPARED_JOBS: Final = 10
"""How many of a queue's newest waiting jobs are compared with its workers."""


def examine(
    open_plane: Callable[[], Plane],
    *,
    render: Render = Suggestion.for_shell,
    another_plane: str,
    explain: Callable[[Exception], str] = str,
) -> Iterator[Finding]:
    """Run all checks in order, and yield their findings.

    Parameters
    ----------
    open_plane : callable
        Returns the plane to check.
    render : callable, optional
        Formats a suggested command. The default formats it for a shell.
    another_plane : str
        Advice on how to select another plane, in case this one cannot be opened.
    explain : callable, optional
        Returns the message of an error.
    """
    yield from versions()
    try:
        plane = open_plane()
        queues = plane.queues()
    except NotSupported as error:
        yield Finding("plane", "note", explain(error), "upgrade the control plane to see its queues")
        return
    except (LakeshoreError, ValueError) as error:
        yield Finding("plane", "fault", explain(error), another_plane)
        return
    yield Finding("plane", "ok", f"{plane!r}, {len(queues)} {plural(len(queues), 'queue')}")
    own = capabilities(plane)
    yield from own.checks()
    yield from _served_content(own)
    yield from _served_files(plane)
    yield from _cache(own)
    yield from _space(plane)
    if not plane.trusted:
        yield _trust(own)
    yield from queue_checks(plane, queues, render)
    yield from environments(plane)
    yield from clock(plane)


def _served_content(plane: BasePlane) -> Iterator[Finding]:
    """Have a control plane verify the large arguments of its newest jobs. A submit then repairs damage."""
    store = plane.content_store
    if plane.remote is None or store is None:
        return
    until = time.monotonic() + HASH_SECONDS
    is_sound: dict[str, bool] = {}
    affected = []
    with contextlib.suppress(DispatchError):  # the server is too old, or other checks report its failure
        for row in plane.invocations(limit=_CHECKED_JOBS) if store.is_available() else ():
            if time.monotonic() > until:
                break
            names = content_in(plane.envelope(row["id"]) or b"")
            for name in names:
                if name not in is_sound and time.monotonic() + size_of(name) / FILE_RATE < until:
                    is_sound[name] = store.check(name)
            if not all(is_sound.get(name, True) for name in names):
                job = plane.get(row["id"])  # its data may have been deleted on purpose
                if job is not None and not has_lost_variables(job):
                    affected.append(row["id"])
    if affected:
        found = f"stored data is missing or damaged: the arguments of job {some(affected, 1)}"
        yield Finding("content", "fault", found, REPAIR)
    elif total := sum(size_of(name) for name in is_sound if is_sound[name]):
        yield Finding("content", "ok", f"{size(total)} of the newest jobs' arguments read and checked")


def _served_files(plane: Plane) -> list[Finding]:
    """Have a control plane look for the files that its jobs have stored."""
    if capabilities(plane).remote is None:
        return []
    try:
        return check_on_server(plane).findings()
    except NotSupported:
        found = "not checked, because the control plane does not support it"
        return [
            Finding("files", "note", found, "run this command on the server's store, or upgrade the server")
        ]
    except DispatchError as error:
        return [Finding("files", "fault", str(error), "check the server's --storage, and its log")]


def _space(plane: Plane) -> Iterator[Finding]:
    space = None
    with contextlib.suppress(DispatchError):  # other checks report the failure
        space = space_of(plane, 0)
    for part in parts_of(space, "lakeshore"):
        data, amount, command = part.cells().values()
        yield Finding("space", "ok", f"{amount} of {data}; to free it: {command}")


def _cache(plane: BasePlane) -> Iterator[Finding]:
    """Report the size of the content that this machine has downloaded from all planes."""
    if plane.path is not None or plane.in_memory or plane.content_store is None:
        return
    try:
        folder = plane.content_store.folder
    except LakeshoreError as error:
        yield Finding(
            "cache", "note", str(error), "you can ignore this unless you run workers on this machine"
        )
        return
    root = folder.path.parent
    total = sum(file.size_bytes for file in cached_files(root))
    if not total or folder.cache_bytes is None:
        return
    most = cache_capacity(root, folder.cache_bytes, total)
    found = f"{size(total)} of {size(most)} used in {root}"
    if most < folder.cache_bytes:
        found += ", limited by the free space on that disk"
        yield Finding("cache", "note", found, "for a larger cache, set LAKESHORE_CACHE to another disk")
    else:
        yield Finding("cache", "ok", found)


def _trust(plane: BasePlane) -> Finding:
    """Report who else can make workers run code, and how to allow or prevent that."""
    found = "other users can write to this store, so workers reject pickled (by-value) functions"
    fix = "if you trust all of those users to run code on the workers, start the workers with --allow-pickled"
    if plane.remote is not None:
        found = (
            "anyone with a token can submit jobs, so workers reject pickled (by-value) functions by default"
        )
    elif plane.path is not None:
        chmod = f"chmod go-w {shlex.quote(str(plane.path))} {shlex.quote(str(plane.path.parent))}"
        fix = f"to make the store private, run: {chmod}; to share it, start the workers with --allow-pickled"
    return Finding("trust", "note", found, fix)


def versions() -> Iterator[Finding]:
    """Check the installed packages for versions with known bugs, and for missing parts."""
    yield Finding("lakeshore", "ok", f"{__version__}, Python {platform.python_version()}")
    try:
        yield Finding("sqlite", "ok", f"{check_sqlite_version()} (apsw {_version('apsw')})")
    except PlaneUnavailable as error:
        yield Finding("sqlite", "fault", str(error), "pip install -U apsw")
    kernel, widgets = _version("ipykernel"), _version("ipywidgets")
    if kernel is None:
        yield Finding(
            "ipykernel",
            "note",
            "not installed, so this environment cannot run notebooks",
            "pip install ipykernel",
        )
    elif kernel.startswith("7.0."):
        yield Finding(
            "ipykernel", "fault", f"{kernel} loses output printed by threads", "pip install -U ipykernel"
        )
    elif kernel.startswith("6."):  # it has no thread that receives requests during a cell
        yield Finding(
            "ipykernel",
            "note",
            f"{kernel} delays button clicks until the running cell finishes",
            "to cancel a job while a cell is running, interrupt the cell first or use another notebook",
        )
    else:
        yield Finding("ipykernel", "ok", kernel)
    if widgets is None:
        yield Finding(
            "ipywidgets",
            "note",
            "not installed, so the live view of a job is plain HTML that refreshes once a second",
            "pip install ipywidgets",
        )
    else:
        yield Finding("ipywidgets", "ok", widgets)
    yield from _jupyter_of_uv()


def _jupyter_of_uv() -> Iterator[Finding]:
    """Check the Jupyter of ``uv run --with``, which sees the data files of only one of its environments."""
    if not lasting_python.is_temporary() or _version("jupyter_server") is None:
        return
    from jupyter_core.paths import jupyter_path  # few environments need it

    parts = {"labextensions/jupyter-lakeshore": "extension for panels", "kernels/lakeshore": "durable kernel"}
    missing = [
        name for part, name in parts.items() if not any(Path(at).exists() for at in jupyter_path(part))
    ]
    if missing:
        found = f"the Jupyter of `uv run --with` lacks lakeshore's {' and '.join(missing)}"
        yield Finding("jupyter", "note", found, "run `!lakeshore kernel add` in a cell, and restart Jupyter")


def queue_checks(plane: Plane, queues: dict[str, dict[str, int]], render: Render) -> Iterator[Finding]:
    """Check that each queue with waiting jobs has a worker and is not paused."""
    now, limits = time.time(), limits_of(plane)
    for queue, counts in sorted(queues.items()):
        try:
            check_name(queue, "queue")
        except ValueError as error:
            yield Finding(
                "queue",
                "fault",
                str(error),
                "another program must have created this queue, because lakeshore does not allow this name; "
                "to remove the queue, delete its rows from the database manually",
            )
            continue
        workers = plane.workers(queue)
        gone = {worker["worker_id"] for worker in workers if is_gone(worker)}
        present = any(
            now - worker["seen_at"] <= PRESENT_SECONDS and worker["worker_id"] not in gone
            for worker in workers
        )
        waiting, is_paused = counts.get("queued", 0), limits.get(queue, Limits()).paused
        running = plane.invocations(queue, state=State.RUNNING) if counts.get("running") else []
        orphans = [row for row in running if row["worker_id"] in gone]
        leases = (row["lease_expires_at"] for row in running if row["worker_id"] not in gone)
        silent = [now - expiry for expiry in leases if expiry is not None and expiry <= now]
        problems = [f"{len(orphans)} running, but their worker is gone"] if orphans else []
        if silent:
            since = duration(max(silent))
            problems.append(f"{len(silent)} running, but their worker is not responding (for {since})")
        # A worker that is busy with a long job may not have polled for a long time.
        if waiting and not is_paused and len(silent) + len(orphans) == len(running):
            seen = max((worker["seen_at"] for worker in workers), default=None)
            last = "never" if seen is None else f"{duration(now - seen)} ago"
            problems.append(f"{waiting} queued; last poll by a worker: {last}")
        note = host_of(plane).worker_note(queue) if problems else None
        if note is not None and note.is_stuck:
            yield Finding(f"queue {queue}", "fault", "; ".join(problems), note.text)
        elif problems and not present and note is None:
            fix = advice_for_member(plane, queue) or render(Suggestion("worker start", queue))
            yield Finding(f"queue {queue}", "fault", "; ".join(problems), fix)
        elif waiting and is_paused:
            found = f"{waiting} queued, and the queue is paused"
            yield Finding(f"queue {queue}", "note", found, render(Suggestion("resume", queue)))
        elif waiting and (delay := host_of(plane).worker_note(queue)) and delay.is_delayed:
            yield Finding(f"queue {queue}", "note", f"{waiting} queued; {delay.text}")
        elif (finding := _unfit(plane, queue, waiting)) is not None:
            yield finding
        elif not kernel_of(queue):
            here = len(workers) - len(gone)
            yield Finding(f"queue {queue}", "ok", f"{waiting} queued, {here} {plural(here, 'worker')}")


def _unfit(plane: Plane, queue: str, waiting: int) -> Finding | None:
    """Report a queue whose workers do not fit a waiting job, or the Python version of this process."""
    workers = described_workers(plane, queue)
    # Automatic workers are started to fit their jobs.
    if not workers or any(is_automatic(worker.worker_id) for worker in workers):
        return None
    rows = plane.workers(queue)

    def places_of(owner: str | None) -> list[Destination]:
        return Takers.among(rows, owner).destinations(plane, queue, workers)

    for row in plane.invocations(queue, state=State.QUEUED, limit=_COMPARED_JOBS):
        places = places_of(row.get("owner"))
        if not places or absence_of(plane, row, Takers.among(rows, row.get("owner"))):
            found = f"{waiting} queued, and no worker takes job {row['id']}"
            return Finding(f"queue {queue}", "note", found, why(plane, row).text)
        if (text := mismatch(Requirements.in_envelope(plane.envelope(row["id"])), places)) is not None:
            found = f"{waiting} queued, and no worker has everything that job {row['id']} uses"
            return Finding(f"queue {queue}", "fault", found, text)
    if (text := mismatch(Requirements(platform.python_version()), places_of(user_of(plane)))) is not None:
        found = (
            f"{waiting} queued; cells and pickled (by-value) functions submitted from this Python version "
            "will fail"
        )
        return Finding(f"queue {queue}", "note", found, text)
    return None


def environments(plane: Plane) -> Iterator[Finding]:
    """Describe each distinct inventory of each queue's workers, and how it differs from this process."""
    here = Requirements.like(current_inventory())
    for queue in sorted({worker["queue"] for worker in plane.workers() if not is_gone(worker)}):
        alike: dict[tuple[str, str], list[DescribedWorker]] = {}
        for worker in described_workers(plane, queue):
            alike.setdefault((str(worker.inventory), worker.inventory.software), []).append(worker)
        for workers in alike.values():
            inventory = workers[0].inventory
            found = f"{len(workers)} {plural(len(workers), 'worker')} with {inventory}"
            if differences := sorted(here.unmet(inventory), key=lambda each: each.found is None):
                found += f"; compared with this environment, {listed(differences)}"
                fix = (
                    "this only affects jobs that use these packages. When you submit such a job, a warning "
                    "gives the fix"
                )
                yield Finding(f"workers {queue}", "note", found, fix)
            else:
                yield Finding(f"workers {queue}", "ok", found)


def clock(plane: Plane) -> Iterator[Finding]:
    """Compare this machine's clock with the latest timestamps in the plane."""
    newest = plane.invocations(limit=1)
    times = [row["submitted_at"] for row in newest] + [worker["seen_at"] for worker in plane.workers()]
    ahead = max(times, default=0.0) - time.time()
    if ahead > CLOCK_SECONDS:
        yield Finding(
            "clock",
            "fault",
            f"the store contains timestamps that are {ahead:.0f} s in the future",
            "correct the clock on this machine or on the machine that wrote the timestamps (timedatectl "
            "set-ntp true)",
        )
    else:
        yield Finding("clock", "ok", time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime()))


def _version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None
