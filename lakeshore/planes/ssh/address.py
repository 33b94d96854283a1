"""The address of a host: ``ssh://[USER@]HOST[:PORT][/DIRECTORY]``."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import quote, unquote

from lakeshore.base.file_names import is_usable_path
from lakeshore.planes.address_error import AddressError

LOCAL: Final = "localhost"
# A leading hyphen would make ssh read the host as an option.
_FORM: Final = re.compile(
    r"(?:ssh://)?(?:(?P<user>\w[\w.@+-]*)@)?(?P<host>\w[\w.+-]*|\[[0-9A-Fa-f:.]+\])"
    r"(?::(?P<port>\d{1,5}))?(?P<path>/.*)?",
    re.ASCII,
)


@dataclass(frozen=True, slots=True)
class SshAddress:
    """A validated address.

    Attributes
    ----------
    directory : str or None
        The directory on the host in which jobs run. It is absolute, or starts with ``~``.
    """

    host: str
    user: str | None = None
    port: int | None = None
    directory: str | None = None

    @classmethod
    def read(cls, text: object) -> SshAddress:
        """Parse an address, with or without its ``ssh://``. Raise `AddressError` if it is invalid."""
        match = _FORM.fullmatch(text.strip()) if isinstance(text, str) else None
        if match is None or not 0 < int(match["port"] or 22) < 2**16:
            if isinstance(text, str) and re.search(r":[^/]*@", text.removeprefix("ssh://")):
                raise AddressError(
                    "an ssh address cannot contain a password. Remove the password; ssh will prompt you for "
                    "it."
                )
            raise AddressError(
                "expected a host in ssh format, such as gpubox or me@gpubox.example.org:2222, got "
                f"{text!r}. Put other ssh options in ~/.ssh/config or LAKESHORE_SSH."
            )
        path = unquote(match["path"] or "")
        address = cls(match["host"], match["user"], int(match["port"]) if match["port"] else None)
        return (
            address.within(path.removeprefix("/") if path.startswith("/~") else path)
            if path not in ("", "/")
            else address
        )

    def within(self, directory: str) -> SshAddress:
        """Return this address with a directory. A relative path starts at the home directory on the host."""
        if not directory or not is_usable_path(directory):
            raise AddressError(f"expected the path of a directory on {self.host}, got {directory!r}.")
        return replace(self, directory=directory if directory.startswith(("/", "~")) else f"~/{directory}")

    @property
    def is_local(self) -> bool:
        """Whether the host is this machine, which is used without ssh."""
        return self.name == LOCAL

    @property
    def name(self) -> str:
        """The address without its scheme and directory, as `connect` accepts it."""
        return f"{f'{self.user}@' if self.user else ''}{self.host}{f':{self.port}' if self.port else ''}"

    @property
    def url(self) -> str:
        """The address as a URL."""
        path = "" if self.directory is None else f"/{quote(self.directory.removeprefix('/') or '.')}"
        return f"ssh://{self.name}{path}"

    @property
    def arguments(self) -> list[str]:
        """The arguments that select this host on ssh's command line."""
        port = ["-p", str(self.port)] if self.port else []
        return [*port, f"{f'{self.user}@' if self.user else ''}{self.host.strip('[]')}"]
