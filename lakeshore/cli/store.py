"""The commands that maintain a store: ``db``, ``migrate``, ``backup``, ``doctor`` and ``conformance``."""

from __future__ import annotations

import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from types import FrameType, ModuleType
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer import Argument, Option

from lakeshore import conformance, settings
from lakeshore.base.install import requiring
from lakeshore.base.posix import handling_signals
from lakeshore.base.text import one_line, parse_duration
from lakeshore.cli import output
from lakeshore.cli.invoking import MoveInterrupted
from lakeshore.cli.options import (
    Json,
    PlaneOptions,
    StoreAddress,
    StoreFile,
    find_store,
    is_file,
    path_of,
    read_value,
    with_options,
)
from lakeshore.cli.output import FAILED, answer, progress_bar
from lakeshore.errors import LakeshoreError, NotSupported, PlaneUnavailable
from lakeshore.planes.contract import Plane, check_name
from lakeshore.planes.default import is_postgres
from lakeshore.planes.sqlite import Dispatch
from lakeshore.planes.sqlite import migrate as sqlite_migrate
from lakeshore.planes.sqlite.admin import back_up
from lakeshore.planes.sqlite.files import refuse_network
from lakeshore.planes.sqlite.transfer import SqliteEndpoint
from lakeshore.planes.store import transfer
from lakeshore.planes.store.engine import MADE, RESERVED
from lakeshore.planes.workers import is_gone

if TYPE_CHECKING:
    from lakeshore.planes.health import Finding

AllowMissing = Annotated[
    bool,
    Option("--allow-missing", help="If large data is missing or damaged, copy the rest instead of failing."),
]


def _postgres(module: str) -> ModuleType:
    """Import a module of `lakeshore.planes.postgres`, whose driver is an optional dependency."""
    with requiring("postgres", "PostgreSQL support"):
        return import_module(f"lakeshore.planes.postgres.{module}")


# db: the schema version of a store

db_app = typer.Typer(
    help="Inspect and upgrade the schema of a store.", no_args_is_help=True, rich_markup_mode=None
)


@db_app.command("status")
def schema_status(store: StoreAddress = None, store_file: StoreFile = None, json: Json = False) -> None:
    """Show the schema version, pending migrations and connected clients."""
    engine, place = _find_engine(store, store_file)
    status = engine.standing(place)
    data = {name: getattr(status, name) for name in ("store", "found", "newest", "oldest")}
    pending = [{"version": step.version, "name": step.name} for step in status.pending]
    data |= {"pending": pending, "workers": status.workers, "sessions": status.sessions}
    lines = [status.store]
    if status.found == 0:
        lines.append(f"no tables yet; they are created on first use, with schema {status.newest}")
        return answer(data, "\n".join(map(one_line, lines)), json=json)
    lines.append(f"schema {status.found}; this version of lakeshore supports schema {status.newest}")
    if status.sessions is not None:
        lines.append(f"compatible with servers and workers that support schema {status.oldest} or newer")
    lines += [f"pending  {step.version}: {step.name.replace('_', ' ')}" for step in status.pending]
    lines.append("Run: lakeshore db migrate" if status.pending else "up to date")
    lines += [
        f"worker   {worker['worker_id']} on {worker['queue']} in {worker['ns']}, {worker['host']}, "
        f"lakeshore {worker['version']}, last seen {worker['ago']:.0f} s ago"
        for worker in status.workers
    ]
    lines += [
        f"sessions {group['sessions']} of {group['role']} from {group['from']} ({group['application']})"
        for group in status.sessions or []
    ]
    return answer(data, "\n".join(map(one_line, lines)), json=json)


@db_app.command("sql")
def schema_sql(
    to: Annotated[
        int | None, Option(metavar="N", help="Print the SQL up to this schema version (default: the newest).")
    ] = None,
    store: StoreAddress = None,
    store_file: StoreFile = None,
    json: Json = False,
) -> None:
    """Print the SQL that `db migrate` would run."""
    engine, place = _find_engine(store, store_file)
    sql = engine.sql(place, to=to)
    answer({"sql": sql}, lambda data: typer.echo(sql, nl=False), json=json)


@db_app.command("migrate")
def migrate_schema(store: StoreAddress = None, store_file: StoreFile = None, json: Json = False) -> None:
    """Upgrade the schema by applying the pending migrations.

    Each migration runs in its own transaction. Servers of the previous version can keep running. A SQLite
    file is first backed up to the same directory. It is safe to run this command again, or twice at once.
    """
    engine, place = _find_engine(store, store_file)
    steps = engine.migrate(place, say=lambda line: typer.echo(one_line(line), err=True))
    text = f"up to date; migrations applied: {len(steps)}"
    if any(step.name == MADE for step in steps):
        text = f"up to date; created the tables with schema {steps[0].version}"
    answer([{"version": step.version, "name": step.name} for step in steps], text, json=json)


def _find_engine(address: str | None, file: Path | None) -> tuple[ModuleType, str | Path]:
    """Return the migration module for the selected store, and the store's address or path."""
    place = find_store("db", address, file)
    if isinstance(place, str):
        return _postgres("migrate"), place
    if not place.exists():
        message = (
            f"SQLite file {str(place)!r} not found. Specify a store: --store PATH or --store postgresql://…"
        )
        raise PlaneUnavailable(message) if (address or file) is None else typer.BadParameter(message)
    return sqlite_migrate, place


# migrate: move a store into another

_LINE_SECONDS = 5.0
"""Seconds between progress lines if there is no terminal for a progress bar."""


def migrate(
    source: Annotated[str, Argument(metavar="SOURCE", help="A SQLite file or a PostgreSQL URL.")],
    target: Annotated[
        str, Argument(metavar="TARGET", help="A new SQLite file, or the URL of an empty PostgreSQL database.")
    ],
    namespace: Annotated[str | None, Option(metavar="NS", help="Move only this namespace.")] = None,
    wait: Annotated[
        str, Option(metavar="S", help="Seconds to wait for running jobs to finish and workers to stop.")
    ] = "0",
    running: Annotated[
        str,
        Option(
            metavar="refuse|lapse",
            help="What to do if jobs are still running. With 'refuse', the command exits without moving any "
            "data. With 'lapse', it moves the data anyway, and those jobs run again in TARGET.",
        ),
    ] = "refuse",
    keep: Annotated[
        bool,
        Option(
            "--keep",
            help="Keep SOURCE usable after the move. Queued jobs will be in both stores and could run twice. "
            "Without this option, SOURCE rejects all clients after the move.",
        ),
    ] = False,
    again: Annotated[
        bool,
        Option(
            "--again",
            help="Repeat an earlier move from SOURCE to TARGET, for example because TARGET has lost its "
            "data. Jobs that finished in TARGET after the earlier move will run again. This option is also "
            "required if TARGET is empty but once contained jobs.",
        ),
    ] = False,
    allow_missing: AllowMissing = False,
    dry_run: Annotated[bool, Option("--dry-run", help="Only check whether the move is possible.")] = False,
    json: Json = False,
) -> None:
    """Move all data from one store to another.

    SOURCE and TARGET can each be SQLite or PostgreSQL. The copy is verified before TARGET can be used.
    """
    seconds = read_value(parse_duration, wait, "--wait")
    if running not in ("refuse", "lapse"):
        raise typer.BadParameter(f"--running: expected refuse or lapse, got {running!r}.")
    if namespace is not None:
        check_name(namespace, "namespace")
        if not (keep or dry_run):
            raise typer.BadParameter(
                "--namespace requires --keep. Without --keep, SOURCE would reject all clients after the "
                "move, even clients of other namespaces. Add --keep. After the move, make sure that the "
                "workers for the moved namespace use TARGET and not SOURCE."
            )
    moved = None
    try:
        with (
            closing(_endpoint(source, "SOURCE")) as from_store,
            closing(_endpoint(target, "TARGET")) as to_store,
        ):
            data: dict[str, Any] = {"source": from_store.shown, "target": to_store.shown}
            if dry_run:
                busy, counts, already = transfer.survey(from_store, to_store, ns=namespace, again=again)
                if not already:
                    with _progress(quiet=json) as show:
                        lost = from_store.check_content(namespace, show, allow_missing=allow_missing)
                    data |= _lost(lost, "the target")
                workers = [worker for worker in busy.workers if not is_gone(worker)]
                busy = transfer.EndpointBusy(busy.running, workers)
                data |= {
                    "already": already,
                    "rows": counts,
                    "running": [job.id for job in busy.running],
                    "workers": [worker["worker_id"] for worker in workers],
                }
                if already:
                    text = f"{from_store.shown} was already moved to {to_store.shown}; there is nothing to do"
                else:
                    rows = ", ".join(f"{count:,} {name}" for name, count in counts.items())
                    text = f"{from_store.shown} (rows: {rows}) can be moved to {to_store.shown}"
                    if busy:
                        text += f"\nbut its workers must stop first: {transfer.told(busy)}"
                return answer(data, text, json=json)
            with _progress(quiet=json) as show:
                moved = transfer.transfer(
                    from_store,
                    to_store,
                    ns=namespace,
                    keep=keep,
                    lapse=running == "lapse",
                    wait=seconds,
                    again=again,
                    allow_missing=allow_missing,
                    is_gone=is_gone,
                    show=show,
                    switching=_delay_interrupt,
                )
    except KeyboardInterrupt:
        if moved is None:
            raise MoveInterrupted(f"migrate: interrupted. {_state_after_interrupt(source, target)}") from None
    assert moved is not None
    data |= {
        "already": moved.already,
        "source_closed": moved.closed,
        "copied": moved.copied,
        "removed": moved.removed,
        "seconds": round(moved.seconds, 3),
        "verified": [
            {"namespace": ns, "table": table, "rows": rows, "digest": digest}
            for (ns, table), (rows, digest) in moved.rows.items()
        ],
        **_lost(moved.lost, "the target"),
    }
    return answer(data, _summary(from_store.shown, to_store.shown, moved), json=json)


def _endpoint(address: str, name: str) -> transfer.Endpoint:
    """Return the endpoint for SOURCE or TARGET without opening it."""
    is_target = name == "TARGET"
    if is_postgres(address):
        endpoint: transfer.Endpoint = _postgres("transfer").PostgresEndpoint(address, is_target=is_target)
        return endpoint
    scheme = address.partition("://")[0]
    if scheme in ("http", "https"):
        raise NotSupported(
            f"{name} {scheme}://…: this is a server URL, not a database. Run this command on a machine that "
            "can access the server's database. Replace the server URL with the value of the server's "
            "--store option, which is a SQLite file or a postgresql://… URL."
        )
    if not is_file(address):
        raise typer.BadParameter(f"{name}: expected a SQLite file or postgresql://…, got {scheme}://…")
    if not address or "\0" in address or address == ":memory:":
        raise typer.BadParameter(f"{name}: expected a SQLite file or postgresql://…, got {address!r}.")
    return SqliteEndpoint(path_of(address, settings.read()), is_target=is_target)


@contextmanager
def _delay_interrupt() -> Iterator[None]:
    """Ignore the first Ctrl-C during the block, in which both stores are briefly closed."""

    def handle(number: int, frame: FrameType | None) -> None:
        signal.signal(signal.SIGINT, old)
        output.note(
            "Ctrl-C was ignored, because the copy has been verified and the move is almost "
            "complete. Press Ctrl-C again to abort anyway"
        )

    old = signal.getsignal(signal.SIGINT)
    with handling_signals(handle, signal.SIGINT):
        yield


def _state_after_interrupt(source: str, target: str) -> str:
    with closing(_endpoint(source, "SOURCE")) as from_store, closing(_endpoint(target, "SOURCE")) as to_store:
        with suppress(LakeshoreError):  # the copy has not started, or a store is unreachable
            source_note, target_note = from_store.open(), to_store.open()
            if source_note is not None and source_note.kind == "to":
                if target_note is None:
                    return f"The move had already completed. Use {to_store.shown} from now on."
                return (
                    f"{from_store.shown} is closed and {to_store.shown} is not open yet, so neither can be "
                    "used. Run the same command again to finish the move; it only takes a moment."
                )
            if target_note is None:
                return "Nothing was changed."
        return (
            f"{from_store.shown} is unchanged. {to_store.shown} keeps the partial copy and cannot be used "
            "yet. Run the same command again to finish the move."
        )


@contextmanager
def _progress(*, quiet: bool) -> Iterator[transfer.Show]:
    """Show a progress bar on a terminal. Otherwise print a line for each step and at regular intervals."""
    last_step, last_time = "", 0.0
    with progress_bar("migrate:", quiet=quiet) as show_bar:

        def show(step: str, done: int, total: int | None) -> None:
            nonlocal last_step, last_time
            text = step if total is None else f"{step}: {done:,} of {max(done, total):,} rows"
            show_bar(done, total, text)
            now = time.monotonic()
            if quiet or sys.stderr.isatty() or (step == last_step and now - last_time < _LINE_SECONDS):
                return
            last_step, last_time = step, now
            typer.echo(text, err=True)

        yield show


def _summary(source: str, target: str, moved: transfer.Transferred) -> str:
    if moved.already:
        return f"{source} was already moved to {target}. Nothing was changed."
    lines = []
    for (ns, table), (rows, digest) in moved.rows.items():
        name = "(tokens and server metadata)" if ns == RESERVED else one_line(ns)
        lines.append(f"{name}  {table}  {rows:,} rows  {digest}  identical in both stores")
    total = sum(rows for rows, _ in moved.rows.values())
    rate = f", {total / moved.seconds:,.0f} rows/s" if moved.seconds > 1 else ""
    lines.append(
        f"{total:,} rows in {moved.seconds:.1f} s{rate}; {moved.copied:,} copied, "
        f"{total - moved.copied:,} already present"
    )
    if moved.closed:
        lines.append(
            f"{source} is now closed, and directs its users to {target}. You can delete the old store once "
            "you have checked the new one. To move the data back, swap SOURCE and TARGET."
        )
    else:
        lines.append(
            f"WARNING: {source} is still open (--keep). Run workers on only one of the two stores, because a "
            "job that is queued in both would run twice."
        )
    if moved.keeps_files:
        lines.append(
            "Files and code that were uploaded to a server are kept outside the store and were not moved. "
            "Start `lakeshore serve` with the same --storage (or LAKESHORE_HOME) as before."
        )
    return "\n".join(lines)


# backup, doctor, conformance


@with_options
def backup(
    options: PlaneOptions,
    target: Annotated[Path, Argument(metavar="FILE", help="The backup file to create.")],
    allow_missing: AllowMissing = False,
    storage: Annotated[
        str | None,
        Option(
            metavar="DIR|URL",
            help="The server's --storage. By default, the directory that the server has last used is copied, "
            "but no bucket.",
        ),
    ] = None,
    without_files: Annotated[
        bool, Option("--without-files", help="Leave out the files that jobs have stored on a server.")
    ] = False,
    json: Json = False,
) -> None:
    """Back up a SQLite store and the files of its jobs, even while it is in use."""
    from lakeshore.cli.stored_files import report_backup  # it loads a part of the server
    from lakeshore.server.file_backups import FileBackup

    if options.path is None:
        raise NotSupported(
            "only SQLite files can be backed up with this command. To back up a control plane's SQLite "
            "file, run `lakeshore backup FILE --plane PATH` on the machine that has the file. To back up "
            "PostgreSQL, run: pg_dump --schema=lakeshore --format=custom --file=FILE. That omits the "
            "files of jobs, so copy the server's --storage afterwards."
        )
    with (
        # Exiting through an exception removes the partial copy.
        handling_signals(lambda number, _: sys.exit(128 + number), signal.SIGTERM),
        options.opened() as plane,
        progress_bar("copying", quiet=json) as show,
    ):
        assert isinstance(plane, Dispatch)
        files = FileBackup(plane, storage, is_wanted=not without_files)
        size, lost = back_up(
            plane,
            target,
            allow_missing=allow_missing,
            progress=lambda done, total: show(done, total, "and verifying" if done == total else None),
            complete=lambda draft: files.add_to(draft, lambda done: show(done, None, "the files of jobs")),
        )
    data = {"file": str(target.expanduser().absolute()), "bytes": size, "verified": True}
    of_files, ending = report_backup(files)
    answer(
        data | of_files | _lost(lost, "the backup"), f"{target}: {size:,} bytes, verified{ending}", json=json
    )


def _lost(lost: list[str], copy: str) -> dict[str, list[str]]:
    """Warn about content that was lost before the copy was made, and return the fields for ``--json``."""
    for each in lost:
        typer.echo(one_line(f"WARNING: {each} is missing or damaged, so it is not in {copy}."), err=True)
    if lost:
        typer.echo("Run `lakeshore doctor` to see how to repair the missing or damaged data.", err=True)
    return {"lost": lost} if lost else {}


@with_options
def doctor(options: PlaneOptions, json: Json = False) -> None:
    """Check this installation and suggest fixes."""
    from lakeshore.operations import doctor as checks
    from lakeshore.planes import health  # imported here to save other commands 10 ms

    try:
        path = options.path
    except (ValueError, PlaneUnavailable):  # an invalid environment variable, which `examine` reports
        path = None
    if path is not None and not path.exists():
        problem = f"there are no jobs yet: the file {str(path)!r} does not exist"
        fix = (
            "no action needed: the file is created when you first submit a job or start a worker. To use "
            "another location, set LAKESHORE_HOME"
        )
        finding = health.Finding("plane", "note", problem, fix)
        try:
            if not options.environment.allow_network_fs:
                refuse_network(next(folder for folder in path.parents if folder.exists()))
        except PlaneUnavailable as error:
            finding = health.Finding(
                "file system",
                "fault",
                str(error),
                "set LAKESHORE_HOME to a local directory, or set LAKESHORE_URL to use a server",
            )
        findings = [*checks.versions(), finding]
    else:
        findings = _examine(options)
    answer([finding._asdict() for finding in findings], output.print_findings, json=json)
    if any(finding.state == "fault" for finding in findings):
        raise typer.Exit(FAILED)


def _examine(options: PlaneOptions) -> list[Finding]:
    from lakeshore.cli.stored_files import file_findings  # it loads a part of the server
    from lakeshore.operations import doctor as checks

    opened: list[Plane] = []
    with ExitStack() as stack:

        def open_plane() -> Plane:
            opened.append(stack.enter_context(options.opened()))
            return opened[0]

        findings = list(
            checks.examine(
                open_plane,
                another_plane="fix the error, or select another store or control plane with --plane, "
                "LAKESHORE_HOME or LAKESHORE_URL",
                explain=output.explain,
            )
        )
        if any(finding.check == "plane" and finding.state == "ok" for finding in findings):
            findings += file_findings(opened[0])
    return findings


@with_options
def check_rules(
    options: PlaneOptions,
    only: Annotated[
        list[str] | None, Option(metavar="RULE", help="Run only this rule. This option can be repeated.")
    ] = None,
    json: Json = False,
) -> None:
    """Check that a store or control plane behaves as lakeshore requires.

    Each check is called a rule. By default, the rules run on a temporary SQLite file. If --plane names a
    store, they run in a separate namespace, which is emptied afterwards. On a control plane, or with
    --namespace, the jobs that the rules submit remain in queues named q-….
    """
    rules = conformance.rules()
    names = only or list(rules)
    if unknown := set(names) - rules.keys():
        raise typer.BadParameter(f"--only {min(unknown)!r}: unknown rule. Omit --only to see all rules.")
    outcomes: list[dict[str, Any]] = []
    with _plane_to_check(options) as make_plane, progress_bar("checking", quiet=json) as show:
        for name in names:
            show(len(outcomes), len(names), name)
            (outcome,) = conformance.check(make_plane, only=[name])
            outcomes.append({**outcome._asdict(), "says": (rules[name].__doc__ or "").strip()})
    answer(outcomes, output.print_outcomes, json=json)
    if not all(outcome["ok"] for outcome in outcomes):
        raise typer.Exit(FAILED)


@contextmanager
def _plane_to_check(options: PlaneOptions) -> Iterator[Callable[[], Plane]]:
    """Yield a function that opens the plane to check, then delete the jobs that the rules left in a store."""
    url, file = options.address
    if url is None and file is None:
        with tempfile.TemporaryDirectory(prefix="lakeshore-") as folder:
            yield lambda: Dispatch(Path(folder) / "dispatch.sqlite")
        return
    is_store = url is None or is_postgres(url)
    own_namespace = is_store and not options.namespace
    if own_namespace:
        namespace = f"conformance-{secrets.token_hex(4)}"
        options = replace(options, plane=file or url, url=None, store_file=None, namespace=namespace)
    with options.opened() as plane:
        plane.count("conformance")  # an error here is reported once, not by each rule
    try:
        yield options.open
    finally:
        if own_namespace:
            with options.opened() as plane:
                for state in ("queued", "running"):
                    while rows := plane.invocations(state=state):
                        for row in rows:
                            plane.cancel(row["id"])
                plane.prune(older_than=0)
