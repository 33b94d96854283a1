"""Settings from environment variables. `DESCRIPTIONS` lists all that users may set."""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path, PurePath
from typing import Final, TypeVar
from urllib.parse import urlsplit

from lakeshore.base.text import parse_duration, parse_size, parse_switch, unquote

T = TypeVar("T")

CA_FILE: Final = "LAKESHORE_CA_FILE"
MAX_BYTES: Final = 900_000_000
"""The maximum size of an envelope, result or frame, in bytes. It is just below SQLite's limit for a value."""
_CACHE_BYTES: Final = 20 * 1024**3
_HISTORY_BYTES: Final = 10 * 1024**3
_LARGE_VARIABLE_BYTES: Final = 32 * 1024**2
_SPACE_WAIT_SECONDS: Final = 86400.0
RUNTIME_POLICIES: Final = ("strict", "minor", "off")
_SECRET_BYTES: Final = 4096
_SURELY_SECONDS: Final = 3600.0
"""A number without a unit that is at least this large is assumed to be seconds rather than days."""
_URL = "LAKESHORE_URL"
_TOKEN = "LAKESHORE_CLIENT_TOKEN"  # noqa: S105 - the name of its variable
_NOTIFY = "LAKESHORE_NOTIFY"
RUNNING_NOTEBOOK: Final = "LAKESHORE_NOTEBOOK"
"""The variable that holds the notebook's path, in the kernel that runs a notebook job."""
CLIENT_ENVIRONMENT: Final = "LAKESHORE_CLIENT_ENVIRONMENT"
"""The variable in which an agent tells a worker the id of the client environment that it is a copy of."""
ALLOCATION: Final = "LAKESHORE_ALLOCATION"
"""The variable in which an agent tells a worker the id of its SLURM allocation."""
ALLOCATION_LOGS: Final = "LAKESHORE_ALLOCATION_LOGS"
"""The variable in which an allocation tells its workers the directory of SLURM's logs."""
SLOTS: Final = "LAKESHORE_SLOTS"
"""The variable in which an agent tells a worker how many workers its queue may have on this machine."""
KERNEL_HOST: Final = "LAKESHORE_KERNEL_HOST"
"""The variable that holds the name of the host, in a durable kernel that runs there."""
HOLD: Final = "LAKESHORE_HOLD"
NO_INTERNALS: Final = "LAKESHORE_NO_INTERNALS"

DESCRIPTIONS: Final = {
    "LAKESHORE_HOME": "The directory for `dispatch.sqlite`, code and files. The default is `~/.lakeshore`.",
    _URL: "Where jobs are kept: the URL of a control plane, a `postgresql://…` URL, or `ssh://HOST`.",
    _TOKEN: "The token for the control plane. If LAKESHORE_URL is set, it is sent only to that server.",
    "LAKESHORE_NAMESPACE": "The namespace. The default is `default`.",
    "LAKESHORE_INSECURE": "Set to `1`, `true`, `yes` or `on` to allow plain HTTP to another machine.",
    CA_FILE: (
        "The PEM file of a [private certificate authority](deployment.md#a-private-certificate-authority), "
        "which only connections to the control plane trust."
    ),
    "LAKESHORE_ALLOW_NETWORK_FS": (
        "Set to `1` to allow a SQLite file on a network file system, for "
        "[one machine at a time](jupyterhub.md#network-homes)."
    ),
    "LAKESHORE_QUEUE": "The default queue of a worker, and of the commands and magics that submit jobs.",
    "LAKESHORE_ROOT": (
        "The default of --root, the directory for the files that jobs write. A worker on a thread ignores it."
    ),
    "LAKESHORE_RUNTIME_POLICY": "The default of a worker's --runtime-policy: `minor`, `strict` or `off`.",
    "LAKESHORE_SSH": "The command that logs in to a host. It must accept the options of OpenSSH's `ssh`.",
    "LAKESHORE_AGENT_PORT": "The port at which compute nodes reach the agent. The default is any free port.",
    "LAKESHORE_LARGE_VARIABLE": (
        "In a kernel: the size from which a cell's results stay with the worker. The default is "
        f"{_LARGE_VARIABLE_BYTES // 2**20} MiB."
    ),
    "LAKESHORE_SNAPSHOT_EVERY": (
        "The time between the snapshots of a job, such as `5min`. With `0`, the outermost loop is saved at "
        "every iteration. The submitter's value takes precedence over the worker's."
    ),
    "LAKESHORE_HISTORY_SIZE": (
        "The disk space in which a durable kernel keeps earlier states for `%lakeshore undo`. The default is "
        f"{_HISTORY_BYTES // 2**30} GiB."
    ),
    "LAKESHORE_NO_INOTIFY": "Set to `1` if the file system of a member's directory does not support inotify.",
    NO_INTERNALS: (
        "Set to `1` to keep lakeshore from using [CPython's memory](patches.md#cpythons-memory). Generators, "
        "some iterators and the order of sets are then not saved, and a note names them."
    ),
    "LAKESHORE_MAX_PAYLOAD": (
        "The maximum size of a job, such as `512 MiB`. On a worker, it limits each result, yielded value and "
        "checkpoint. There is no limit by default."
    ),
    "LAKESHORE_CACHE": "The directory for downloaded large data. The default is `cache` in LAKESHORE_HOME.",
    "LAKESHORE_CACHE_SIZE": (
        f"The maximum size of that cache. The default is {_CACHE_BYTES // 2**30} GiB. The least recently "
        "used data is removed first."
    ),
    "LAKESHORE_SPACE_WAIT": (
        f"How long a result waits for disk space. The default is {_SPACE_WAIT_SECONDS / 3600:g} hours."
    ),
    _NOTIFY: "On a worker: the webhook URL or the command that receives notifications.",
    "LAKESHORE_KEEP": "On a worker: how long to keep finished jobs, such as `30d`. By default, all are kept.",
    HOLD: "On a worker: how long to keep `run.once` values and an idle notebook's objects, such as `30m`.",
    "LAKESHORE_PRELOAD": (
        "On a worker: set to `0` to keep an idle process from "
        "[importing libraries ahead](worker.md#importing-libraries-ahead)."
    ),
}
"""The variables that users may set. The guide's table is generated from this."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The values of the LAKESHORE_ environment variables, as returned by `read`."""

    home: Path  # LAKESHORE_HOME, default ~/.lakeshore; absolute
    url: str | None  # LAKESHORE_URL: a control plane, postgresql://… or ssh://…; None is the local file
    token: str | None = field(repr=False)  # LAKESHORE_CLIENT_TOKEN
    namespace: str  # LAKESHORE_NAMESPACE, default "default"
    queue: str | None  # LAKESHORE_QUEUE: the queue of a worker process
    root: str | None  # LAKESHORE_ROOT: the root directory of a worker process
    runtime_policy: str  # LAKESHORE_RUNTIME_POLICY: strict, minor (the default) or off
    notify: str | None = field(repr=False)  # LAKESHORE_NOTIFY: a webhook URL or a command
    keep: float | None  # LAKESHORE_KEEP (such as 30d), converted to seconds; None keeps all jobs
    allow_network_fs: bool  # LAKESHORE_ALLOW_NETWORK_FS=1, true, yes or on
    insecure: bool  # LAKESHORE_INSECURE (same values): allow plain HTTP to another machine
    cache: Path | None = None  # LAKESHORE_CACHE: where a worker keeps downloaded content; absolute
    cache_bytes: int = _CACHE_BYTES  # LAKESHORE_CACHE_SIZE
    token_file: Path | None = None  # --token-file: read again if the server rejects the token
    hold: float | None = None  # LAKESHORE_HOLD: how long a worker keeps an idle notebook's objects
    space_wait: float = _SPACE_WAIT_SECONDS  # LAKESHORE_SPACE_WAIT: how long a result waits for disk space

    @property
    def database(self) -> Path:
        """The path of the default local store."""
        return self.home / "dispatch.sqlite"


def read_secret(file: PurePath | str, option: str) -> str:
    """Return the single token or URL that a file contains.

    The file may be encoded in UTF-8 or UTF-16, and may contain blank lines and ``#`` comments. The value may
    be quoted, and may follow ``LAKESHORE_…=``.

    Raises
    ------
    ValueError
        If the file cannot be read or does not contain exactly one value. The message never includes a value.
    """
    place = f"{option} {str(file)!r}"
    try:
        with Path(file).expanduser().open("rb") as opened:
            data = opened.read(_SECRET_BYTES + 1)
    except OSError as exc:
        raise ValueError(f"{place}: cannot read the file ({exc.strerror}).") from None
    if len(data) > _SECRET_BYTES:
        raise ValueError(
            f"{place}: the file is too large (over {_SECRET_BYTES} bytes). It should contain a single line."
        )
    import json  # few processes read a secret from a file

    text = data.decode(json.detect_encoding(data), "replace")  # a comment may be in any encoding
    lines = [re.sub(r"(^|\s)#.*", "", line.strip("\ufeff")) for line in text.splitlines()]
    values = [unquote(re.sub(r"^\s*(export\s+)?LAKESHORE_\w+\s*=", "", line)) for line in lines]
    values = [value for value in values if value]
    if len(values) != 1:
        raise ValueError(f"{place}: expected exactly one value in the file, found {len(values) or 'none'}.")
    if "\ufffd" in values[0]:
        raise ValueError(f"{place}: the file is not valid UTF-8. Save it as UTF-8.")
    return values[0]


def _text(name: str) -> str | None:
    """Return a variable's value without surrounding quotes and spaces, or None if it is empty or unset."""
    text = os.environ.get(name)
    return unquote(text) or None if text else None


def _parsed(name: str, parse: Callable[[str], T], default: T) -> T:
    """Parse a variable, or return `default` if it is unset. A parse error includes the variable's name."""
    text = _text(name)
    try:
        return default if text is None else parse(text)
    except ValueError as exc:
        raise ValueError(f"{name}={exc}") from None


def _folder(text: str) -> Path:
    return Path(os.path.expandvars(text)).expanduser().absolute()


def _parse_policy(text: str) -> str:
    if text.lower() not in RUNTIME_POLICIES:
        raise ValueError(f"{text!r}: expected {', '.join(RUNTIME_POLICIES[:-1])} or {RUNTIME_POLICIES[-1]}")
    return text.lower()


def _parse_keep(text: str) -> float | None:
    """Return an age in seconds, or None for a small number without a unit, which might be meant in days."""
    seconds = parse_duration(text)
    if seconds < _SURELY_SECONDS and text.replace(".", "").isdecimal():
        warnings.warn(
            f"LAKESHORE_KEEP={text} has no unit, so no jobs will be deleted. "
            f"Use {text}d for days or {text}s for seconds.",
            stacklevel=2,
        )
        return None
    return seconds


@cache
def _payload_limit(raw: str | None) -> int | None:
    return _parsed("LAKESHORE_MAX_PAYLOAD", parse_size, None)


def payload_limit() -> int | None:
    """Return LAKESHORE_MAX_PAYLOAD in bytes, or None if it is unset. Raise `ValueError` if it is invalid."""
    return _payload_limit(os.environ.get("LAKESHORE_MAX_PAYLOAD"))


def large_variable_bytes() -> int:
    """Return LAKESHORE_LARGE_VARIABLE in bytes. Raise `ValueError` if it is invalid."""
    return _parsed("LAKESHORE_LARGE_VARIABLE", parse_size, _LARGE_VARIABLE_BYTES)


def snapshot_every() -> float | None:
    """Return LAKESHORE_SNAPSHOT_EVERY in seconds, or None if unset. Raise `ValueError` if it is invalid."""
    try:
        return _parsed("LAKESHORE_SNAPSHOT_EVERY", parse_duration, None)
    except ValueError as exc:
        advice = "To take no snapshots, pass --no-resume to run, or omit --resume from submit"
        raise ValueError(f"{str(exc).rstrip('.')}. {advice}") from None


def history_bytes() -> int:
    """Return LAKESHORE_HISTORY_SIZE in bytes. Raise `ValueError` if it is invalid."""
    if _text("LAKESHORE_HISTORY_SIZE") == "0":
        return 0
    return _parsed("LAKESHORE_HISTORY_SIZE", parse_size, _HISTORY_BYTES)


def uses_inotify() -> bool:
    """Return whether jobs may observe files through inotify, which LAKESHORE_NO_INOTIFY forbids."""
    return os.environ.get("LAKESHORE_NO_INOTIFY", "") in ("", "0")


def uses_internals() -> bool:
    """Return whether lakeshore may use CPython's memory, which LAKESHORE_NO_INTERNALS forbids."""
    return (_text(NO_INTERNALS) or "0").lower() in ("0", "false", "no", "off")


def home() -> Path:
    """Return LAKESHORE_HOME as an absolute path."""
    return _folder(_text("LAKESHORE_HOME") or "~/.lakeshore")


def max_payload() -> int:
    """Return the maximum size in bytes of a value that is not stored as content."""
    return min(payload_limit() or MAX_BYTES, MAX_BYTES)


def running_notebook() -> str | None:
    """Return the path of the notebook that runs as a job in this kernel, or None."""
    return os.environ.get(RUNNING_NOTEBOOK)


def client_environment() -> str | None:
    """Return the id of the environment that this one is a copy of, or None outside an agent's worker."""
    return _text(CLIENT_ENVIRONMENT)


def kernel_host() -> str | None:
    """Return the name of the host on which this durable kernel runs, or None in any other process."""
    return _text(KERNEL_HOST)


def allocation() -> str | None:
    """Return the id of the SLURM allocation that an agent has requested for this worker, or None."""
    return _text(ALLOCATION)


def allocation_logs() -> str | None:
    """Return the directory with the logs of the agent's allocations, or None outside an allocation."""
    return _text(ALLOCATION_LOGS)


def slots() -> int:
    """Return the number of workers that an agent may start for this worker's queue on this machine."""
    return max(1, _parsed(SLOTS, int, 1))


def _parse_port(text: str) -> int:
    if not (text.isdecimal() and int(text) < 2**16):
        raise ValueError(f"expected a port number up to 65535, got {text!r}")
    return int(text)


def agent_port() -> int:
    """Return LAKESHORE_AGENT_PORT, or 0 for any free port. Raise `ValueError` if it is invalid."""
    return _parsed("LAKESHORE_AGENT_PORT", _parse_port, 0)


def ssh_command() -> str:
    """Return the shell command that runs ssh: LAKESHORE_SSH, or ``ssh``."""
    return os.environ.get("LAKESHORE_SSH", "").strip() or "ssh"


def without_token() -> dict[str, str]:
    """Return the environment for a process that must not have access to the plane.

    The token, LAKESHORE_NOTIFY and the password in LAKESHORE_URL are removed. The URL itself is kept, so that
    a submission from a job function is rejected by the plane instead of silently going to a local file.
    """
    environment = {name: value for name, value in os.environ.items() if name not in (_TOKEN, _NOTIFY)}
    if (url := environment.get(_URL)) is not None:
        environment[_URL] = without_password(url)
    if (file := ca_file()) is not None:
        environment[CA_FILE] = str(file)  # jobs run in other directories
    return environment


def forget_token() -> None:
    """Remove the token, and the password in LAKESHORE_URL, from this process's environment."""
    os.environ.pop(_TOKEN, None)
    if (url := os.environ.get(_URL)) is not None and (bare := without_password(url)) != url:
        os.environ[_URL] = bare


def without_password(url: str) -> str:
    """Return a URL without its password."""
    head, sep, rest = url.partition("://")
    if not sep:
        return url
    place, slash, tail = re.fullmatch(r"([^/?#]*)([/?#]?)(.*)", rest, re.DOTALL).groups()  # type: ignore[union-attr]
    user, at, host = place.rpartition("@")
    address = f"{user.partition(':')[0]}{at}{host}"
    tail = re.sub(r"(?i)(^|(?<=[?&]))(?:password|sslpassword)=[^&#]*&?", "", slash + tail)
    return f"{head}://{address}{tail.rstrip('?&')}"


def read() -> Settings:
    """Read the current environment without touching any file. Raise `ValueError` for an invalid value."""
    max_payload()  # only validated here; each submit reads the variable again
    return Settings(
        home=home(),
        cache=_parsed("LAKESHORE_CACHE", _folder, None),
        cache_bytes=_parsed("LAKESHORE_CACHE_SIZE", parse_size, _CACHE_BYTES),
        url=_text(_URL),
        token=_text(_TOKEN),
        namespace=_text("LAKESHORE_NAMESPACE") or "default",
        queue=_text("LAKESHORE_QUEUE"),
        root=_text("LAKESHORE_ROOT"),
        runtime_policy=_parsed("LAKESHORE_RUNTIME_POLICY", _parse_policy, "minor"),
        notify=_text(_NOTIFY),
        space_wait=_parsed("LAKESHORE_SPACE_WAIT", parse_duration, _SPACE_WAIT_SECONDS),
        hold=_parsed(HOLD, parse_duration, None),
        keep=_parsed("LAKESHORE_KEEP", _parse_keep, None),
        allow_network_fs=_parsed("LAKESHORE_ALLOW_NETWORK_FS", parse_switch, False),
        insecure=_parsed("LAKESHORE_INSECURE", parse_switch, False),
    )


def read_for(url: str | None) -> Settings:
    """Like `read`, for an address that overrides LAKESHORE_URL. Another server does not get the token."""
    found = read()
    if not url:
        return found
    is_own = found.url is None or _origin(found.url) == _origin(url)
    return replace(found, url=url, token=found.token if is_own else None)


def _origin(url: str) -> object:
    """Return the scheme, the host and the port of a URL."""
    try:
        parts = urlsplit(url.strip())
        return parts.scheme, parts.hostname, parts.port or {"http": 80, "https": 443}.get(parts.scheme)
    except ValueError:
        return url


def ca_file() -> Path | None:
    """Return LAKESHORE_CA_FILE as an absolute path, or None if it is unset."""
    text = unquote(os.environ.get(CA_FILE, ""))
    if not text:
        return None
    expanded = os.path.expanduser(os.path.expandvars(text))  # noqa: PTH111 - pathlib raises for an unknown user
    return Path(expanded).absolute()
