"""The reasons why a cell cannot be saved or resumed. They are shown to the user, and never reach the cell."""

from __future__ import annotations

from lakeshore.base.integrations.facts import Needs


class Obstacle(Exception):
    """The cell cannot be saved at this point. The message names the cause and the fix."""


class CannotResume(Exception):
    """A snapshot cannot be used, so the cell must start again. The message can follow "because"."""


class NotKept(Exception):
    """A finished call cannot be kept. The message is about all such calls, and can follow "because"."""


def require(package: str, needs: Needs, instance: object = None) -> None:
    """Raise `Obstacle` if the imported version of a package lacks something that a snapshot needs."""
    problem = needs.problem(package, instance)
    if problem is not None:
        raise Obstacle(f"{problem}. Use another version, or `run.checkpoint`")
