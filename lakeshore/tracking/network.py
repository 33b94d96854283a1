"""Find out whether a job uses the network, whose answers cannot be checked later."""

from __future__ import annotations

import contextlib
import re
import socket
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import psutil

from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Trait
from lakeshore.tracking import accesses
from lakeshore.tracking.stamps import open_descriptors

_URL: Final = re.compile(r"\b([a-z][a-z0-9+]+)://(?:[^\s'\"]*@)?([\w-]+(?:\.[\w-]+)*)(?![^\s'\"]*@)")
"""A URL. The groups are its scheme and its host, without the credentials, which must not be stored."""
_QUOTED: Final = re.compile(r"""['"]([a-z][a-z0-9+]+://[^\s'"]*)(?=['"])""")
_SCRIPT_BYTES: Final = 64 * 1024


def phrase_for(host: str) -> str:
    """Return how a message names a host as an input."""
    return f"the network ({host})"


def _hosts_in(texts: Iterable[str]) -> set[str]:
    """Return the hosts of the URLs in some strings."""
    urls = (url for text in texts if "://" in text for url in _URL.findall(text))
    return {host for scheme, host in urls if is_remote(scheme)}


def is_remote(scheme: str) -> bool:
    """Return whether the URLs of a scheme may refer to other than local files, as ``sqlite+libsql`` does."""
    return scheme not in ("file", "sqlite") and not registry.has_trait(scheme, Trait.IS_FILE_DATABASE)


def data_hosts_in(texts: Iterable[str]) -> set[str]:
    """Return the hosts of the strings that are URLs, or that quote one as SQL does. Prose only cites them."""
    return _hosts_in(word for text in texts for word in _QUOTED.findall(f"'{text}'"))


def hosts_of_command(arguments: list[str]) -> set[str]:
    """Return the hosts in a command and in the shell scripts that it names."""
    hosts = _hosts_in(arguments)
    for path in accesses.named_in(arguments):
        with contextlib.suppress(OSError), Path(path).open("rb") as file:
            script = file.read(_SCRIPT_BYTES).decode(errors="replace")
            first_line = script.partition("\n")[0]
            if path.endswith(".sh") or (first_line.startswith("#!") and "python" not in first_line):
                hosts |= hosts_of_script(script.splitlines())
    return hosts


def hosts_of_script(lines: Iterable[str]) -> set[str]:
    """Return the hosts in the lines of a shell script, except in its comments."""
    return _hosts_in(line for line in lines if not line.lstrip().startswith("#"))


def is_internet(connection: Any) -> bool:
    """Return whether a socket is for TCP. Programs connect UDP sockets only to learn their own address."""
    return connection.family in (socket.AF_INET, socket.AF_INET6) and connection.type == socket.SOCK_STREAM


class Connections:
    """Finds the connections that C code has opened in this process since the instance was created."""

    def __init__(self) -> None:
        self._known = _sockets()

    def new_peers(self) -> list[str]:
        """Return the addresses of new connections, except those that the process has with itself."""
        sockets = _sockets()
        new = {descriptor for descriptor, _ in sockets - self._known}
        if not new:  # the usual case, which is much cheaper to establish than the connections
            return []
        process = psutil.Process()
        # psutil 6 renamed the method.
        connections = (getattr(process, "net_connections", None) or process.connections)("tcp")
        connecting = {each.fd for each in connections if each.status == psutil.CONN_CLOSE}
        self._known = {each for each in sockets if each[0] not in connecting}
        served = {each.laddr.port for each in connections if each.status == psutil.CONN_LISTEN}
        return [
            each.raddr.ip
            for each in connections
            if each.fd in new and each.raddr and served.isdisjoint((each.raddr.port, each.laddr.port))
        ]


def _sockets() -> set[tuple[int, int]]:
    """Return the descriptor and the inode of each socket of this process."""
    return {(number, status.st_ino) for number, status in open_descriptors() if stat.S_ISSOCK(status.st_mode)}
