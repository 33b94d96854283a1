"""DBOS on SQLite: a workflow whose steps are stored one by one, in the process that calls it."""

from __future__ import annotations

from pathlib import Path

from dbos import DBOS

from peers.side import timed


@DBOS.step()
def echo(value: int) -> int:
    return value


@DBOS.workflow()
def chain(n: int) -> int:
    value = 0
    for _ in range(n):
        value = echo(value)
    return value


class Adapter:
    def __init__(self, folder: Path) -> None:
        self._address = f"sqlite:///{folder}/dbos.sqlite"

    def start(self) -> list[int]:
        DBOS(
            config={
                "name": "bench",
                "system_database_url": self._address,
                "run_admin_server": False,
                "log_level": "ERROR",
            }
        )
        DBOS.launch()
        chain(3)
        return []

    def chain(self, n: int) -> float:
        return timed(lambda: chain(n), 1)

    def checkpoints(self, n: int) -> float:
        return timed(lambda: chain(n), 1)

    def close(self) -> None:
        DBOS.destroy()
