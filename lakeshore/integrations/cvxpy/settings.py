"""A cell's new variables must not get the ids of those that have stayed in the notebook."""

from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.settings.base import SETTINGS, Setting


def _count_on(module: Any, count: int) -> None:
    module.ID_COUNTER.count = max(module.ID_COUNTER.count, count)


SETTINGS.add(
    "cvxpy.lin_ops.lin_utils",
    Setting("next id of CVXPY", lambda module: module.ID_COUNTER.count, _count_on, is_input=False),
    Needs("keep the ids of CVXPY's variables unique", ["cvxpy.lin_ops.lin_utils:ID_COUNTER.count"]),
)
