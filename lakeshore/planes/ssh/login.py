"""`Login`: the environment variables that a new ssh login gets on a host."""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Mapping, MutableMapping
from dataclasses import asdict, dataclass, field
from typing import Final, Self

from lakeshore.planes.ssh.command import Ssh
from lakeshore.planes.ssh.protocol import known_fields

PRINT_VARIABLES: Final = "import json, os; print(json.dumps(dict(os.environ)))"
"""A Python program that prints its environment on one line."""
_OF_THE_CONNECTION: Final = re.compile(
    r"SSH2?_\w+|XDG_SESSION_\w+|DBUS_SESSION_BUS_\w+|KRB5CCNAME|DISPLAY|XAUTHORITY|(COLOR)?TERM|GPG_TTY"
    r"|MOTD_SHOWN|HOST(NAME)?|REMOTEHOST|SHLVL|(OLD)?PWD|_"
)
"""Variables that describe a connection. Two logins through one shared connection do not reveal them."""
_FORWARDED: Final = re.compile(r"LANG|LC_\w+")
"""Variables that ssh usually copies from the client, where a terminal and a kernel may differ."""


def undo_launcher(variables: MutableMapping[str, str]) -> None:
    """Remove the libraries that the agent's own interpreter was given by `lakeshore.agent.assemble`."""
    earlier = variables.pop("LAKESHORE_EARLIER_LIBRARIES", None)
    if earlier:
        variables["LD_LIBRARY_PATH"] = earlier
    elif earlier is not None:
        variables.pop("LD_LIBRARY_PATH", None)


@dataclass(frozen=True, slots=True)
class _Variables:
    """A record with environment variables, which is sent to an agent."""

    def to_text(self) -> str:
        """Return the record as JSON, which unlike msgpack can hold values that are not valid UTF-8."""
        return json.dumps(asdict(self))

    @classmethod
    def read(cls, text: str) -> Self:
        """Convert the result of `to_text` back."""
        return known_fields(cls, json.loads(text))


@dataclass(frozen=True, slots=True)
class Login(_Variables):
    """The environment of a login. `passing` names the variables that differ from one login to the next."""

    variables: dict[str, str] = field(repr=False)  # they may contain credentials
    passing: list[str]

    @classmethod
    def on(cls, ssh: Ssh) -> Login:
        """Log in to a host that has an agent. A second login shows which variables are new each time."""
        script = f'exec "$home/current/bin/python" -I -S -c {shlex.quote(PRINT_VARIABLES)}'
        first = json.loads(ssh.run(script)[-1])
        second = json.loads(ssh.run(script)[-1])
        passing = [
            name
            for name, value in second.items()
            if first.get(name) != value or (_FORWARDED.fullmatch(name) and os.environ.get(name) == value)
        ]
        undo_launcher(second)
        return cls(second, passing)

    def lasting(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Return those of some variables that only change if the user changes them."""
        return {
            name: value
            for name, value in variables.items()
            if name not in self.passing and not _OF_THE_CONNECTION.fullmatch(name)
        }


@dataclass(frozen=True, slots=True)
class KernelVariables(_Variables):
    """The environment variables that follow a durable kernel from its Jupyter. They are never stored.

    Attributes
    ----------
    named : dict
        Those of ``--env``, with None for one that Jupyter lacks. Only the kernel's own process gets them.
    login : dict
        All of Jupyter's, if that runs on the kernel's machine or cluster. ``--setup`` starts from them.
    """

    named: dict[str, str | None] = field(default_factory=dict, repr=False)
    login: dict[str, str] = field(default_factory=dict, repr=False)
