"""The command line: all of its commands."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer import Option
from typer.core import TyperGroup

from lakeshore.base.hub import hub_path
from lakeshore.cli import connect, jobs, notebook, output, queues, space, store, submit
from lakeshore.cli.invoking import invoke
from lakeshore.cli.kernel import kernel_app
from lakeshore.cli.options import Json, with_plane
from lakeshore.cli.output import answer
from lakeshore.cli.server import serve, token_app
from lakeshore.cli.worker import worker_app
from lakeshore.errors import LakeshoreError
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.sqlite import Dispatch
from lakeshore.queues.sync import SyncQueue
from lakeshore.version import __version__
from lakeshore.worker.launch import Daemon

_BROWSER_SECONDS: Final = 5.0
"""Seconds to let the browser read the temporary redirect file, which is deleted at exit."""
QUEUE: Final = "demo"
STEPS: Final = 5
_TIMEOUT: Final = 30.0


@with_plane
def open_page(plane: Plane, json: Json = False) -> None:
    """Open the web page that shows your jobs in a browser.

    The command also prints a single-use link to the page. For a local store, it serves the page until you
    press Ctrl-C, and only you can access it.
    """
    from lakeshore.planes.http import browser  # other commands on a local file need no HTTP client

    client = capabilities(plane).remote
    if is_local := client is None:
        from lakeshore.server.run import local_page

        client = local_page(plane)  # type: ignore[arg-type]  # a plane without a control plane is a store
    is_open, link = browser.open_page(client), browser.link_to(client)
    output.answer({"url": link, "opened": is_open}, link, json=json)
    sys.stdout.flush()  # a program may read it from a pipe
    if is_local:
        if base := hub_path():
            proxied = browser.through_jupyter(link, base)
            typer.echo(
                f"If jupyter-server-proxy is installed on this JupyterHub, you can open: {proxied}", err=True
            )
        if browser.is_remote_editor():
            typer.echo("In VS Code, click the link to forward its port.", err=True)
        if not is_open or browser.is_remote():
            typer.echo(
                "If your browser is on another machine, forward the port before you open the link. Run this "
                f"command on that machine: {browser.tunnel_to(client)}",
                err=True,
            )
        typer.echo("Press Ctrl-C to stop serving the page.", err=True)
        with contextlib.suppress(KeyboardInterrupt):
            while True:
                time.sleep(3600)  # unlike a wait for a lock, Ctrl-C interrupts this on Windows too
    elif is_open:
        time.sleep(_BROWSER_SECONDS)


def demo(json: Json = False) -> None:
    """Run a small example job in a temporary plane.

    The demo does not touch your own plane, and removes its files when it finishes.
    """
    start = time.monotonic()
    report: Callable[[str], object] = (lambda text: None) if json else typer.echo
    with tempfile.TemporaryDirectory(prefix="lakeshore-demo-") as folder:
        outcome = _run(Path(folder), report)
    seconds = outcome["seconds"] = round(time.monotonic() - start, 3)
    text = (
        f"\nThe demo took {seconds:.1f} s and removed its files. "
        "To check your own setup, run: lakeshore doctor"
    )
    answer(outcome, text, json=json)


def _run(home: Path, report: Callable[[str], object]) -> dict[str, Any]:
    from lakeshore.functions.thunk import thunk  # imported here to save other commands 10 ms

    with closing(Dispatch(home / "dispatch.sqlite")) as plane:
        q = SyncQueue(QUEUE, dispatch=plane)
        id = q.submit(thunk(_training(), STEPS))
        report(f"submitted  {id}; the function is sent by value, so the worker does not import it")
        with _worker_process(home, report) if hasattr(os, "fork") else q.worker(root=home):
            frames = []
            for frame in q.stream(id, timeout=_TIMEOUT):
                frames.append(frame)
                report(f"frame      {frame}")
            result = q.result(id, timeout=_TIMEOUT)
    report(f"result     {result}")
    return {"id": id, "frames": frames, "result": result}


@contextmanager
def _worker_process(home: Path, report: Callable[[str], object]) -> Iterator[None]:
    """Run a worker for one job during the block, and add its output to the block's error."""
    daemon = Daemon(queue=QUEUE, once=True, isolation="inline", root=home)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("LAKESHORE_")}
    with (home / "worker.log").open("w+", encoding="utf-8") as log:
        worker = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            daemon.command(),
            env={**environment, "LAKESHORE_HOME": str(home)},
            stdin=subprocess.DEVNULL,
            stderr=log,
        )
        report(f"worker     process {worker.pid}: python -m lakeshore.daemon --queue {QUEUE} --once")
        try:
            yield
            worker.wait(_TIMEOUT)
        except (LakeshoreError, subprocess.TimeoutExpired) as exc:
            log.seek(0)
            raise LakeshoreError(f"demo: {exc}\nWorker output: {log.read().strip()}") from exc
        finally:
            worker.kill()
            worker.wait()


def _training() -> Callable[[int], Any]:
    """Return a local function, which cannot be imported and is therefore sent by value."""

    def train(steps: int) -> Any:
        import time

        loss = 1.0
        for step in range(1, steps + 1):
            time.sleep(0.05)
            loss /= 2
            yield {"step": step, "loss": loss}
        return {"loss": loss}

    return train


_SECTIONS: Final[dict[str, dict[str, Callable[..., object]]]] = {
    "Run jobs": {
        "submit": submit.submit,
        "run": notebook.run,
        "kernel": kernel_app,
        "put": submit.put,
        "demo": demo,
    },
    "Inspect jobs": {
        "ls": jobs.list_jobs,
        "status": space.status,
        "show": jobs.show,
        "stack": jobs.stack,
        "why": jobs.why,
        "result": jobs.result,
        "stream": jobs.stream,
        "logs": jobs.logs,
        "fetch": submit.fetch,
        "notebook": notebook.notebook,
        "open": open_page,
    },
    "Manage jobs and queues": {
        "cancel": jobs.cancel,
        "interrupt": jobs.interrupt,
        "requeue": jobs.requeue,
        "rerun": submit.rerun,
        "tag": jobs.tag,
        "rename": jobs.rename,
        "share": jobs.share,
        "unshare": jobs.unshare,
        "delete": space.delete,
        "queues": queues.list_queues,
        "pause": queues.pause,
        "resume": queues.resume,
        "limit": queues.limit,
        "schedules": queues.schedules,
    },
    "Workers and servers": {
        "worker": worker_app,
        "workers": jobs.list_workers,
        "serve": serve,
        "token": token_app,
        "connect": connect.connect,
        "disconnect": connect.disconnect,
    },
    "Maintain the store": {
        "doctor": store.doctor,
        "prune": space.prune,
        "backup": store.backup,
        "migrate": store.migrate,
        "db": store.db_app,
        "conformance": store.check_rules,
    },
}
"""Every command by name, under its heading in ``lakeshore --help``."""


class _SectionedGroup(TyperGroup):
    """Lists the commands by section, as plain text. Typer's own help panels would import rich."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.commands))
        for heading, names in _SECTIONS.items():
            rows = [
                (name.ljust(width), self.commands[name].get_short_help_str(sys.maxsize)) for name in names
            ]
            with formatter.section(heading):
                formatter.write_dl(rows)


app = typer.Typer(
    name="lakeshore",
    cls=_SectionedGroup,
    help="Submit durable jobs, inspect them, and run workers for them.",
    epilog="Run 'lakeshore COMMAND --help' for the options of a command.",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"]},
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)
for _section in _SECTIONS.values():
    for _name, _command in _section.items():
        if isinstance(_command, typer.Typer):
            app.add_typer(_command, name=_name)
        else:
            app.command(_name)(_command)


def run(argv: list[str]) -> int:
    """Run one command line and return the exit code."""
    return invoke(app, "lakeshore", argv)


@app.callback(invoke_without_command=True)
def _root(version: Annotated[bool, Option("--version", help="Print the version.")] = False) -> None:
    if version:
        typer.echo(f"lakeshore {__version__}")
        raise typer.Exit
