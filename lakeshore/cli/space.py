"""Commands that show and free the space of a store."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import Annotated, Any

import typer
from typer import Argument, Option

from lakeshore import settings
from lakeshore.base.text import parse_age, plural, size, visible
from lakeshore.cli import output
from lakeshore.cli.jobs import Owner, Yes, confirm, find_all, read_states
from lakeshore.cli.options import Ids, Json, States, read_value, with_any_plane, with_plane
from lakeshore.cli.output import FAILED, answer, progress_bar
from lakeshore.errors import DispatchError
from lakeshore.operations import disk_use, space
from lakeshore.operations.left_files import Expiry, FilePruning
from lakeshore.operations.ownership import pruning, selecting
from lakeshore.operations.prune_progress import ProgressLines
from lakeshore.operations.space import kept_text, unfetched_jobs
from lakeshore.operations.summary import summarize_queues
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.space import Removal
from lakeshore.planes.store.content_health import DELETE_UNKNOWN, describe_unknown
from lakeshore.states import TERMINAL

DryRun = Annotated[
    bool, Option("--dry-run", help="Report the jobs and the bytes, without deleting anything.")
]


@with_any_plane
def status(
    plane: Plane,
    ref: Annotated[
        str | None, Argument(hidden=True, help="A job, which is an error that suggests `show`.")
    ] = None,
    json: Json = False,
) -> None:
    """Show the queues, the size of the store and its largest jobs."""
    if ref is not None:
        raise typer.BadParameter(f"status takes no job. To see one, run: lakeshore show {ref}")
    counts = plane.queues()
    found = space.space_of(plane)
    parts = disk_use.parts_of(found, "lakeshore")

    def show(_: object) -> None:
        output.print_queues(summarize_queues(plane, counts))
        if found is not None:
            typer.echo(f"\nstore size: {space.space_text(found)}")
            if found.largest:
                output.print_table(space.largest_table(plane, found), if_empty="", optional=("job",))
        if parts:
            typer.echo()
            output.print_table([part.cells() for part in parts], if_empty="")

    data = {"queues": counts, "parts": [part._asdict() for part in parts]}
    answer(data | ({} if found is None else found.to_data()), show, json=json)


@with_plane
def delete(
    plane: Plane,
    refs: Ids = None,
    owner: Owner = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    json: Json = False,
) -> None:
    """Delete finished jobs, including their values and logs.

    A name selects all jobs that have it. Jobs with the tag `keep` or `unfetched`, and jobs that others
    wait for, stay.
    """
    if not refs:
        raise typer.BadParameter(
            "specify the ids or names of the jobs to delete. To see the largest jobs, run: lakeshore status"
        )
    _update_holds(plane)
    with selecting(owner):
        ids = list(dict.fromkeys(id for ref in refs for id in find_all(plane, ref)))
    if len(ids) > len(refs) and not (yes or dry_run):
        confirm("delete", len(ids), f" that match {visible(', '.join(refs))}, in any queue")
    removal = space.delete(plane, ids, dry_run=dry_run)
    data = _data(removal, "deleted", dry_run=dry_run) | {"refused": removal.refused}
    answer(data, space.deleted_text(removal, dry_run=dry_run), json=json)
    _report_unknown(plane)
    if removal.refused:
        raise typer.Exit(FAILED)


def _data(removal: Removal, name: str, *, dry_run: bool) -> dict[str, Any]:
    if dry_run:
        return {name: 0, "would_delete": removal.n_jobs, "would_free_bytes": removal.freed_bytes}
    return {name: removal.n_jobs, "freed_bytes": removal.freed_bytes}


@with_plane
def prune(
    plane: Plane,
    older_than: Annotated[
        str | None,
        Option(
            metavar="AGE",
            help="Delete jobs that finished more than AGE ago. Examples: 30d, 12h, 90m, 45s.",
            show_default="30d with --dry-run, otherwise required",
        ),
    ] = None,
    state: States = None,
    owner: Owner = None,
    superseded: Annotated[
        bool,
        Option(
            "--superseded", help="Delete no jobs, but the large variables of cells that have run again since."
        ),
    ] = False,
    unknown_files: Annotated[
        bool,
        Option(
            "--unknown-files",
            help="Delete no jobs, but the data and files of a database that was renamed or replaced.",
        ),
    ] = False,
    files: Annotated[
        bool,
        Option(
            "--files",
            help="Delete the files that deleted jobs wrote with run.write or in their owners' directories on "
            "a worker, after showing their size.",
        ),
    ] = False,
    dry_run: DryRun = False,
    yes: Annotated[bool, Option("--yes", "-y", help="With --files, do not ask for confirmation.")] = False,
    json: Json = False,
) -> None:
    """Delete old finished jobs, including their values and logs.

    Jobs with the tag `keep` or `unfetched` stay.
    """
    if files and (unknown_files or superseded):
        raise typer.BadParameter("--files cannot be combined with --superseded or --unknown-files.")
    if unknown_files:
        if superseded or state or owner is not None:
            raise typer.BadParameter(
                "--unknown-files cannot be combined with --superseded, --state or --owner."
            )
        _prune_unknown(plane, read_value(parse_age, older_than or "0s", "--older-than"), dry_run, json)
        return
    if superseded:
        if older_than is not None or state:
            raise typer.BadParameter("--superseded cannot be combined with --older-than or --state.")
        with pruning(plane, owner) as limited:
            removal = capabilities(limited).drop_superseded(dry_run=dry_run)
        data = _data(removal, "superseded", dry_run=dry_run)
        answer(data, space.superseded_text(removal, dry_run=dry_run), json=json)
        return
    states = read_states(state, TERMINAL)
    _update_holds(plane)
    if files:
        if state and older_than is None:
            raise typer.BadParameter("--state requires --older-than, for example --older-than 30d.")
        expiry = None
        if older_than is not None:
            expiry = Expiry(read_value(parse_age, older_than, "--older-than"), states or TERMINAL)
        with selecting(owner), pruning(plane, owner) as limited:
            _prune_files(limited, expiry, dry_run=dry_run, yes=yes, json=json)
        return
    if older_than is None and not dry_run:
        raise typer.BadParameter(
            "the prune command requires --older-than, for example --older-than 30d, or --superseded."
        )
    age = read_value(parse_age, older_than or "30d", "--older-than")
    if dry_run:
        with pruning(plane, owner) as limited:
            removal = space.prunable(limited, age, states)
        data = {"deleted": 0, "would_delete": removal.n_jobs}
        text = f"{removal.n_jobs} {plural(removal.n_jobs, 'job')} would be deleted"
        if older_than is None:
            text += " (finished more than 30d ago)"
        if removal.freed_bytes:
            data["would_free_bytes"] = removal.freed_bytes
            text += f"; {size(removal.freed_bytes)} would be freed"
    else:
        with selecting(owner), pruning(plane, owner) as limited:
            pruned = _prune_jobs(limited, Expiry(age, states or TERMINAL), json=json)
        data = {"deleted": pruned.n_jobs}
        text = f"{pruned.n_jobs} {plural(pruned.n_jobs, 'job')} deleted"
        if pruned.freed_bytes:
            data["freed_bytes"] = pruned.freed_bytes
            text += f"; {size(pruned.freed_bytes)} of large data freed"
    with selecting(owner):
        _answer_with_kept(plane, Expiry(age, states or TERMINAL), data, text, json=json)
    _report_unknown(plane)


def _update_holds(plane: Plane) -> None:
    """Take account of the placeholders that this user has made or deleted outside a notebook."""
    from lakeshore.shipping.holds import update_holds  # only these commands need shipping

    for warning in update_holds(plane):
        output.note(warning)


def _answer_with_kept(
    plane: Plane, expiry: Expiry | None, data: dict[str, Any], text: str, *, json: bool
) -> None:
    """Print the outcome of a prune, with the jobs that stay for the sake of placeholders."""
    if expiry is not None and (kept := unfetched_jobs(plane, *expiry)):
        data = data | {"unfetched": [row["id"] for row in kept]}
        text = f"{text}\n{kept_text(kept)}"
    answer(data, text, json=json)


def _prune_jobs(plane: Plane, expiry: Expiry, *, json: bool) -> Removal:
    if not (json or sys.stderr.isatty()):
        return space.prune(plane, *expiry, ProgressLines(output.note))
    with progress_bar("deleting", quiet=json) as show:
        return space.prune(plane, *expiry, lambda count: show(count, None, f"{count:,} jobs"))


def _prune_files(plane: Plane, expiry: Expiry | None, *, dry_run: bool, yes: bool, json: bool) -> None:
    """Show what would be deleted, ask, and then delete the expired jobs and the files of all deleted jobs."""
    root = Path(settings.read().root or Path.cwd())
    with progress_bar("measuring files", quiet=json):
        plan = FilePruning.measure(plane, root, expiry)
    if dry_run:
        data = _data(plan.removal, "deleted", dry_run=True)
        _answer_with_kept(plane, expiry, data, plan.text(dry_run=True), json=json)
        return
    if plan.sizes:
        typer.echo(plan.text(dry_run=True), err=True)
        try:
            if not yes:
                typer.confirm("Delete these files permanently?", abort=True, err=True)
        except typer.Abort:
            raise typer.BadParameter(
                "nothing was deleted. To delete the files without a confirmation prompt, pass --yes."
            ) from None
    if expiry is not None:
        plan = plan._replace(n_jobs=_prune_jobs(plane, expiry, json=json).n_jobs)
    with progress_bar("deleting files", quiet=json):
        plan = plan.delete_files(plane, root)
    data = _data(plan.removal, "deleted", dry_run=False)
    _answer_with_kept(plane, expiry, data, plan.text(dry_run=False), json=json)


def _report_unknown(plane: Plane) -> None:
    with contextlib.suppress(DispatchError):  # the server is too old, or the token lacks the role
        if n_bytes := capabilities(plane).delete_unknown_files(0, dry_run=True, quick=True):
            output.note(f"{describe_unknown(n_bytes)}; {DELETE_UNKNOWN}")


def _prune_unknown(plane: Plane, older_than: float, dry_run: bool, json: bool) -> None:
    n_bytes = capabilities(plane).delete_unknown_files(older_than, dry_run=dry_run)
    if dry_run:
        answer({"would_free_bytes": n_bytes}, f"{size(n_bytes)} of unknown files would be deleted", json=json)
    else:
        answer({"freed_bytes": n_bytes}, f"{size(n_bytes)} of unknown files deleted", json=json)
