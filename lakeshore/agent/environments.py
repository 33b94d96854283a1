"""The Python environments that clients have copied to the host."""

from __future__ import annotations

import json
import logging
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from lakeshore.agent.layout import Layout, save_json
from lakeshore.base import gpus
from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError
from lakeshore.planes.place import short_id
from lakeshore.planes.ssh.protocol import Choices, Registration

_MARK: Final = "lakeshore-inventory"
"""Encloses the answer, because a wrapper of Python may print text of its own."""
_INVENTORY: Final = f"""\
import json, lakeshore.inventory as i
print({_MARK!r} + json.dumps(i.current_inventory().to_data()) + {_MARK!r})
"""
_RECENT_SECONDS: Final = 24 * 3600.0
"""An unused directory is kept for this long, because a client may be about to register it."""

_log = logging.getLogger("lakeshore.agent")


@dataclass(frozen=True, slots=True)
class WorkerSpec:
    """What is needed to start the workers of a client's environment. See `Registration` and `Choices`."""

    digest: str
    share: str
    workers: int
    gpus_per_worker: int
    devices: list[dict[str, str]]

    @property
    def kernel(self) -> str | None:
        """The id of the durable kernel whose own environment this is, or None."""
        return Path(self.digest).parent.name or None

    @property
    def n_slots(self) -> int:
        """The number of workers for each queue."""
        return max(1, len(self.devices)) * self.workers


class Environments:
    """The current copy of each client environment.

    A job records the id of the environment that submitted it, and runs in the latest copy of that
    environment. Each copy has a `share`, which is part of the ids of its workers. After an update, the
    workers of the previous copy therefore get no more jobs.

    Attributes
    ----------
    specs : dict
        How to start the workers of each environment.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout, self._lock = layout, Lock()
        self._use({})
        try:
            saved = json.loads(layout.registrations.read_bytes())
            self._use({id: Registration.read(each) for id, each in saved.items()})
        except FileNotFoundError:
            pass
        except (ValueError, TypeError, KeyError, AttributeError) as error:  # each client registers again
            _log.error("ignoring %s, which cannot be read: %r", layout.registrations, error)

    def _use(self, registrations: dict[str, Registration]) -> None:
        # The packages of an existing environment can change under a worker that has imported them.
        shares = {
            id: short_id(id, each.digest, repr(each.choices), repr(each.inventory["packages"]), each.login)
            for id, each in registrations.items()
        }
        self._all, self._shares = registrations, shares
        self.specs = {
            id: WorkerSpec(
                each.digest, shares[id], each.choices.workers, each.choices.gpus_per_worker, each.devices
            )
            for id, each in registrations.items()
        }

    def installed(self) -> dict[str, Registration]:
        """Return the registrations whose directories exist, by their ids."""
        return {id: each for id, each in self._all.items() if self._layout.python(each.digest).exists()}

    def share(self, id: str) -> str | None:
        """Return the share of the workers that run the jobs of a client's environment."""
        return self._shares.get(id)

    def choices(self, id: str) -> Choices:
        """Return the options that a client's environment was connected with."""
        return self._all[id].choices

    def register(
        self,
        client: str,
        digest: str,
        choices: Choices,
        variables: Mapping[str, str] | None,
        login: str | None,
    ) -> None:
        """Make a copy the current one for a client's environment.

        Parameters
        ----------
        variables : mapping or None
            The workers' environment variables, which decide their GPUs. None if they run on other machines.
        login : str or None
            The new `Registration.login`, or None to keep it.

        Raises
        ------
        ValueError
            If `choices` names a GPU that this machine does not have.
        """
        devices = [] if variables is None else _devices_for(choices, variables)
        folder = self._layout.environment(digest)
        notes = json.loads((folder / "notes.json").read_bytes())
        inventory = _inventory_of(folder, self._layout.python(digest))
        with self._lock:
            own, updated = choices.id_for(client), {}
            for id, each in self._all.items():
                is_same_copy = (each.client, each.choices.python) == (client, choices.python)
                current = replace(each, digest=digest, notes=notes, inventory=inventory)
                is_of_deleted_kernel = self.specs[id].kernel and not Path(each.digest).exists()
                if id != own and not is_of_deleted_kernel:
                    updated[id] = current if is_same_copy else each
            if login is None:
                login = self._all[own].login if own in self._all else ""
            updated[own] = Registration(client, digest, choices, devices, notes, inventory, login)
            if list(updated.items()) != list(self._all.items()):
                save_json(self._layout.registrations, {id: asdict(each) for id, each in updated.items()})
                self._use(updated)

    def remove_unused(self, running: Collection[Path]) -> None:
        """Delete the old copies that are not registered, and that no `running` interpreter belongs to."""
        home = self._layout.home
        used = {self._layout.environment(each.digest) for each in self._all.values()}
        used |= {home / "current", Path(sys.prefix), *(python.parents[1] for python in running)}
        used |= {each / "base" for each in used}  # the copy below the environment of a kernel
        _remove(home / "environments", used)
        _remove(home / "packages", set((home / "environments").glob("*/packages")))
        _remove(home / "tmp", ())


def _devices_for(choices: Choices, variables: Mapping[str, str]) -> list[dict[str, str]]:
    """Return `Registration.devices`. Raise `ValueError` if the chosen GPUs do not exist."""
    if not (choices.gpus or choices.gpus_per_worker > 1 or gpus.visible_gpus(variables)):
        return []
    try:
        return gpus.gpu_environments(choices.gpus or "all", choices.gpus_per_worker, variables)
    except ValueError as error:
        raise ValueError(f"gpus {error}") from None


def _inventory_of(folder: Path, python: Path) -> dict[str, Any]:
    """Return the inventory of a virtual environment. Raise `DispatchError` if it is broken."""
    done = subprocess.run(  # noqa: S603 - an interpreter that we installed
        [python, "-P", "-c", _INVENTORY], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise DispatchError(
            f"lakeshore cannot be imported in the host's environment. Delete {folder} on the host, and "
            f"connect again. Python reported: {done.stderr.strip().rpartition(chr(10))[2]}"
        )
    inventory: dict[str, Any] = json.loads(done.stdout.split(_MARK)[1])
    return inventory


def _remove(folder: Path, used: Collection[Path]) -> None:
    kept = {path.resolve() for path in used}
    for path in folder.glob("*"):
        if path.resolve() not in kept and path.stat().st_mtime < time.time() - _RECENT_SECONDS:
            # Renamed first, so that a directory that exists is always complete.
            trash = folder.with_name("tmp") / f"removed-{os.urandom(4).hex()}"
            shutil.rmtree(path.rename(trash), ignore_errors=True)
