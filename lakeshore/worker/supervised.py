"""The command line of ``lakeshore worker start`` as a detached process, which supervises its workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from lakeshore.worker.launch import Daemon

START: Final = ["-m", "lakeshore.cli", "worker", "start", "--detached"]
_CHOICES: Final = ("--gpus=", "--gpus-per-worker=", "--exclusive", "--share-gpus", "--workers=")


class Sharing(NamedTuple):
    """The options that say how workers share a machine."""

    gpus: str | None = None
    gpus_per_worker: int | None = None
    exclusive: bool = False
    share_gpus: bool = False
    workers: int | None = None

    def flags(self) -> list[str]:
        """Return the flags of these options, with one word for each."""
        chosen = {name.replace("_", "-"): value for name, value in self._asdict().items() if value}
        return [f"--{name}" if value is True else f"--{name}={value}" for name, value in chosen.items()]


@dataclass(frozen=True, slots=True, kw_only=True)
class Supervised(Daemon):
    """A `Daemon` that is started through the command line, so that its `arguments` can select GPUs."""

    def command(self) -> list[str]:
        """Return the command line."""
        python, *words = Daemon.command(self)
        return [python, *START, *words[words.index("--detached") + 1 :]]


def is_supervisor(command: Sequence[str]) -> bool:
    """Return whether a command line is that of a `Supervised`."""
    return any(list(command[at : at + len(START)]) == START for at in range(len(command)))


def sharing_flags(command: Sequence[str]) -> list[str]:
    """Return the result of `Sharing.flags` that a command line was made with."""
    return [word for word in command if word.startswith(_CHOICES)]
