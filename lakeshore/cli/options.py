"""Options that several commands share, and how these options select a plane or a store."""

from __future__ import annotations

import inspect
import re
import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import cached_property, partial, wraps
from pathlib import Path
from threading import Timer
from typing import Annotated, Any, Concatenate, ParamSpec, TypeVar

import typer
from typer import Argument, Option

from lakeshore import settings
from lakeshore.base.text import exact_duration
from lakeshore.errors import LakeshoreError, NotSupported, PlaneUnavailable
from lakeshore.operations.why import Render, Suggestion, Why, command_for
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import default_plane, is_postgres, open_plane, open_postgres
from lakeshore.planes.sqlite import Dispatch
from lakeshore.planes.sqlite.files import make_home
from lakeshore.planes.store.jobs import Store
from lakeshore.settings import Settings, read_secret
from lakeshore.states import State

P = ParamSpec("P")
R = TypeVar("R")

FIRST_TIMEOUT = 30.0
"""Seconds that a control plane has to respond to a command's first request."""
NOTICE_SECONDS = 3.0
"""Seconds without a response after which a terminal displays that the command is still trying."""
_KEY_VALUE = re.compile(r"(?:^|\s)(?:host|hostaddr|dbname|user|password|service)\s*=")
_HOST_AND_PORT = re.compile(r"(localhost|[\w-]+(\.[\w-]+)+):\d{1,5}")
_MAX_COMPLETIONS = 50
_render: ContextVar[Render] = ContextVar("render", default=Suggestion.for_shell)
"""Formats a suggested command with the options that select the open plane."""

Json = Annotated[bool, Option("--json", help="Print JSON.")]
Timeout = Annotated[
    str | None, Option(metavar="S", help="Maximum time to wait, such as 30, 5m or 2h. Default: no limit.")
]
StoreFile = Annotated[Path | None, Option(metavar="FILE", help="Read the store's address from this file.")]
StoreAddress = Annotated[
    str | None,
    Option(
        "--plane",
        "--store",
        metavar="STORE",
        help="A SQLite file, the directory that contains it, or a PostgreSQL URL. Default: LAKESHORE_URL if "
        "it is set, otherwise the SQLite file in LAKESHORE_HOME.",
    ),
]


# Selecting a plane


@dataclass(frozen=True, kw_only=True)
class PlaneOptions:
    """The options that select a plane. Environment variables supply the options that are not given.

    Each file is read only once, because it may be a pipe.
    """

    plane: Annotated[
        str | None,
        Option(
            "--plane",
            "--store",
            metavar="PATH|URL",
            help="A SQLite file, the directory that contains it, a PostgreSQL URL (postgresql://…), "
            "ssh://HOST, or a control plane's URL. Default: LAKESHORE_URL if it is set, otherwise the SQLite "
            "file in LAKESHORE_HOME.",
        ),
    ] = None
    store_file: StoreFile = None
    url: Annotated[
        str | None, Option(metavar="URL", help="The URL of a control plane. Default: LAKESHORE_URL.")
    ] = None
    token_file: Annotated[
        Path | None,
        Option(metavar="FILE", help="Read the access token from this file. Default: LAKESHORE_CLIENT_TOKEN."),
    ] = None
    namespace: Annotated[
        str | None, Option(metavar="NS", help="The namespace to use. Default: LAKESHORE_NAMESPACE.")
    ] = None
    insecure: Annotated[bool, Option("--insecure", help="Allow unencrypted HTTP to another machine.")] = False

    @cached_property
    def address(self) -> tuple[str | None, str | None]:
        """The URL and the SQLite file that the options select. At least one of them is None."""
        plane = read_address(self.plane, self.store_file)
        if plane is None:
            return self.url, None
        if self.url not in (None, plane):
            raise typer.BadParameter("--plane and --url cannot be used together.")
        if is_file(plane):
            return None, plane
        if not is_postgres(plane) and not plane.startswith(("http://", "https://", "ssh://")):
            raise typer.BadParameter(
                "--plane: expected a file, a directory, postgresql://…, https://… or ssh://…, "
                f"got {plane.partition('://')[0]}://…"
            )
        return plane, None

    @cached_property
    def environment(self) -> Settings:
        """The settings from the environment, overridden by these options."""
        url, file = self.address
        environment = settings.read_for(url)
        url = environment.url if file is None else None
        token = environment.token
        if self.token_file is not None:
            if url is None or is_postgres(url):
                raise typer.BadParameter("--token-file requires a control plane. Pass --url as well.")
            token = read_secret(self.token_file, "--token-file")
        return replace(
            environment,
            url=url,
            token=token,
            token_file=self.token_file and self.token_file.expanduser(),
            namespace=self.namespace or environment.namespace,
            insecure=self.insecure or environment.insecure,
        )

    @cached_property
    def path(self) -> Path | None:
        """The path of the SQLite plane, or None for a plane at a URL.

        Only the default file may be missing, so that a typo does not create a new store.
        """
        if self.environment.url is not None:
            return None
        _, file = self.address
        if file is None:
            return default_file(self.environment)
        path = path_of(file, self.environment)
        if not path.exists():
            hint = f" For a control plane, use --url http://{file}" if _HOST_AND_PORT.fullmatch(file) else ""
            if re.fullmatch(r"[\w@-]+", file):
                hint = f" For a connected machine, use --plane ssh://{file}"
            raise typer.BadParameter(f"--plane {file!r}: file {str(path)!r} not found.{hint}")
        return path

    def open(self, *, make: bool = False, patience: float | None = None) -> Plane:
        """Open the plane. If `make` is true, create the default file if it is missing.

        A control plane has `patience` seconds to respond, by default `FIRST_TIMEOUT`. With 0, it is not
        asked. The caller must pass the plane to `close`.
        """
        path = self.path
        if path is not None and not path.exists():
            if not make:
                raise PlaneUnavailable(
                    f"there are no jobs yet: {str(path)!r} does not exist. Submit a job or start a worker "
                    "first, or check LAKESHORE_HOME."
                )
            make_home(path.parent)
        if self == PlaneOptions():
            plane = default_plane()
        else:
            ns = self.environment.namespace
            plane = open_plane(self.environment) if path is None else Dispatch(path, ns=ns)
        try:
            if patience != 0:
                probe(plane, patience)
        except BaseException:
            self.close(plane)
            raise
        return plane

    def close(self, plane: Plane) -> None:
        """Close a plane that `open` returned, unless it is the process's default plane."""
        if self != PlaneOptions():
            plane.close()

    def _repeated(self) -> tuple[str, ...]:
        """Return the options that another command needs to reach the same plane, except for a SQLite path."""
        url, _ = self.address
        values = {
            "--store-file": url and self.store_file,
            "--url": None if self.store_file else url and settings.without_password(url),
            "--token-file": self.token_file,
            "--namespace": self.namespace,
        }
        words = [word for flag, value in values.items() if value for word in (flag, str(value))]
        return (*words, *(["--insecure"] if self.insecure else []))

    @contextmanager
    def opened(self, *, make: bool = False, patience: float | None = None) -> Iterator[Plane]:
        """Open the plane for the duration of a block. See `open`."""
        plane = self.open(make=make, patience=patience)
        token = _render.set(partial(command_for, plane, flags=self._repeated()))
        try:
            yield plane
        finally:
            _render.reset(token)
            self.close(plane)


def probe(plane: Plane, patience: float | None = None) -> None:
    """Wait until a control plane responds, or raise `PlaneUnavailable`. See `PlaneOptions.open`."""
    remote = capabilities(plane).remote
    if remote is None:
        return
    seconds = FIRST_TIMEOUT if patience is None else patience
    notice = f"the control plane is not responding; retrying for up to {exact_duration(seconds)}"
    timer = Timer(NOTICE_SECONDS, typer.echo, (f"lakeshore: {notice}",), {"err": True})
    if sys.stderr.isatty():
        timer.start()
    try:
        remote.with_timeout(seconds).get("0")
    finally:
        timer.cancel()


def for_this_plane(why: Why) -> Why:
    """Return `why` with a command that includes the plane options of the running command."""
    return why.rendered(_render.get())


def with_options(command: Callable[Concatenate[PlaneOptions, P], R]) -> Callable[P, R]:
    """Replace the first parameter of `command` with the options that select a plane."""
    _, *own = inspect.signature(command, eval_str=True).parameters.values()
    shared = inspect.signature(PlaneOptions, eval_str=True).parameters

    @wraps(command)
    def call(**kwargs: Any) -> R:
        options = PlaneOptions(**{name: kwargs.pop(name) for name in shared})
        return command(options, **kwargs)  # type: ignore[call-arg]

    parameters = [*own, *shared.values()]
    call.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    return call  # type: ignore[return-value]


def with_plane(command: Callable[Concatenate[Plane, P], R], *, make: bool = False) -> Callable[P, R]:
    """Add the plane options to `command`, and pass it the open plane as its first argument."""

    @wraps(command)
    def call(options: PlaneOptions, /, *args: P.args, **kwargs: P.kwargs) -> R:
        with options.opened(make=make) as plane:
            return command(plane, *args, **kwargs)

    return with_options(call)


def with_made_plane(command: Callable[Concatenate[Plane, P], R]) -> Callable[P, R]:
    """Like `with_plane`, but create the default file, because the command may run before the first job."""
    return with_plane(command, make=True)


def with_any_plane(
    command: Callable[Concatenate[Plane, P], R], *, patience: float | None = None
) -> Callable[P, R]:
    """Like `with_plane`, but pass an empty plane if the default file does not exist. For listing commands."""

    @wraps(command)
    def call(options: PlaneOptions, /, *args: P.args, **kwargs: P.kwargs) -> R:
        path = options.path
        if path is None or path.exists():
            with options.opened(patience=patience) as plane:
                return command(plane, *args, **kwargs)
        with Dispatch(":memory:") as plane:
            answer = command(plane, *args, **kwargs)
        if not kwargs.get("json"):
            text = "To get started, run lakeshore demo, or lakeshore submit MODULE:FUNCTION --queue NAME"
            typer.echo(f"lakeshore: {str(path)!r} does not exist yet. {text}", err=True)
        return answer

    return with_options(call)


# Selecting a store


def is_file(address: str) -> bool:
    """Return whether an address refers to a SQLite file: a path, or ``sqlite:///PATH``."""
    return "://" not in address or address.startswith("sqlite:///")


def default_file(environment: Settings) -> Path:
    """Return the path of the store in LAKESHORE_HOME. Raise `PlaneUnavailable` if that is a file."""
    if environment.home.is_file():
        raise PlaneUnavailable(f"LAKESHORE_HOME={str(environment.home)!r}: expected a directory, got a file.")
    return environment.database


def path_of(address: str, environment: Settings) -> Path:
    """Return the path for a SQLite address. A directory stands for the default file inside it."""
    path = Path(address.removeprefix("sqlite:///")).expanduser().absolute()
    if _KEY_VALUE.search(address) and not path.exists():  # libpq's key=value form may contain a password
        raise typer.BadParameter(
            "expected a PostgreSQL URL such as postgresql://user@host:5432/database, got key=value pairs."
        )
    return path / environment.database.name if path.is_dir() else path


def read_address(address: str | None, file: Path | None) -> str | None:
    """Return the address from `--store`, or from the file that `--store-file` names."""
    if file is None:
        return address
    if address is not None:
        raise typer.BadParameter("--store-file cannot be combined with --store or --plane. Pass only one.")
    return read_secret(file, "--store-file")


def find_store(command: str, address: str | None, file: Path | None) -> str | Path:
    """Return the PostgreSQL URL or the SQLite path that the options or the environment select.

    Raises
    ------
    NotSupported
        If the address is the URL of a control plane.
    """
    environment = settings.read()
    named = read_address(address, file)
    address = named or environment.url
    if address is None:
        return default_file(environment)
    if is_postgres(address):
        return address
    if not is_file(address):
        origin = "" if named else " (LAKESHORE_URL)"
        file_name = shlex.quote(str(default_file(environment)))
        raise NotSupported(
            f"the {command} command needs direct access to the database, but it was given a server URL, "
            f"{address.partition('://')[0]}://…{origin}. Under the account that runs the server, repeat "
            f"the command with `--store {file_name}`. If the server has another store, pass --store "
            "postgresql://… for PostgreSQL, or --store PATH for a SQLite file"
        )
    return path_of(address, environment)


def open_store(address: str | None, environment: Settings) -> Store:
    """Open the store at an address, creating it if needed. None selects the file in LAKESHORE_HOME.

    Raises
    ------
    PlaneUnavailable
        If the store cannot be used.
    """
    address = address or str(default_file(environment))
    if is_postgres(address):
        return open_postgres(address, environment.namespace)
    if not is_file(address):
        scheme = address.partition("://")[0]
        raise PlaneUnavailable(
            f"--store: expected a SQLite file (PATH or sqlite:///PATH) or postgresql://…, got {scheme}://…"
        )
    path = path_of(address, environment)
    if path == environment.database:
        make_home(environment.home)
    return Dispatch(path, ns=environment.namespace)


# Values


def read_value(parse: Callable[[str], R], text: str, option: str) -> R:
    """Parse an option's value, and add the option's name to any error."""
    try:
        return parse(text)
    except ValueError as exc:
        raise typer.BadParameter(f"{option} {str(exc).removesuffix('.')}.") from None


# Tab completion. It only opens an existing SQLite plane: it never creates a file or contacts a server.


@contextmanager
def _completion_plane(context: typer.Context) -> Iterator[Plane | None]:
    names = inspect.signature(PlaneOptions).parameters
    parameters: dict[str, Any] = {name: context.params[name] for name in names if context.params.get(name)}
    options, plane = PlaneOptions(**parameters), None
    with suppress(LakeshoreError, ValueError, typer.BadParameter):  # the command itself will report it
        if options.path is not None and options.path.exists():
            plane = Dispatch(options.path, ns=options.environment.namespace)
    with nullcontext() if plane is None else closing(plane):
        yield plane


def complete_ids(ctx: typer.Context, incomplete: str) -> list[tuple[str, str]]:
    """Return the ids of recent jobs that start with `incomplete`, with their queues and states."""
    with _completion_plane(ctx) as plane:
        rows = [] if plane is None else plane.invocations(limit=1000)
    ids = [(row["id"], f"{row['queue']} {row['state']}") for row in rows if row["id"].startswith(incomplete)]
    return ids[:_MAX_COMPLETIONS]


def complete_queues(ctx: typer.Context, incomplete: str) -> list[str]:
    """Return the queue names that start with `incomplete`."""
    with _completion_plane(ctx) as plane:
        return [] if plane is None else [name for name in plane.queues() if name.startswith(incomplete)]


def complete_schedules(ctx: typer.Context, incomplete: str) -> list[tuple[str, str]]:
    """Return the schedule names that start with `incomplete`, with their queues and cron expressions."""
    with _completion_plane(ctx) as plane:
        schedules = [] if plane is None else capabilities(plane).schedules()
    return [
        (each.name, f"{each.queue} {each.cron}") for each in schedules if each.name.startswith(incomplete)
    ]


def complete_tags(ctx: typer.Context, incomplete: str) -> list[str]:
    """Return the tags that start with `incomplete`."""
    with _completion_plane(ctx) as plane:
        return [tag for tag in plane.tags() if tag.startswith(incomplete)] if isinstance(plane, Store) else []


def complete_states(incomplete: str) -> list[str]:
    """Return the states that start with `incomplete`."""
    return [state for state in State if state.startswith(incomplete)]


Id = Annotated[
    str,
    Argument(metavar="REF", help="A job id, its start or end, or a job name.", autocompletion=complete_ids),
]
Ids = Annotated[
    list[str] | None,
    Argument(metavar="REF", help="Job ids, their starts or ends, or job names.", autocompletion=complete_ids),
]
States = Annotated[
    list[str] | None,
    Option("--state", help="Only jobs in these states, separated by commas.", autocompletion=complete_states),
]
Queue = Annotated[
    str | None, Argument(metavar="QUEUE", help="Only this queue.", autocompletion=complete_queues)
]
QueueName = Annotated[
    str, Argument(metavar="QUEUE", help="The queue's name.", autocompletion=complete_queues)
]
QueueOption = Annotated[
    str | None,
    Option("--queue", help="An alternative to the QUEUE argument.", autocompletion=complete_queues),
]
