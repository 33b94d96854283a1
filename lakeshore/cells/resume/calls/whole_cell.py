"""Take snapshots of a whole cell that was submitted with ``--resume``, such as ``job = trainer.fit()``."""

from __future__ import annotations

import ast
from typing import Any

from lakeshore.cells.resume.bodies import Point
from lakeshore.cells.resume.calls.session import ADVANCE, CallSession
from lakeshore.cells.resume.calls.stream import RESULT
from lakeshore.cells.resume.job_session import JobSession


def as_call(cell: ast.Module) -> ast.Module:
    """Return a cell that ends like the cell of a call: it keeps its value, and runs that if it yields."""
    *body, last = cell.body
    value: ast.expr = ast.Constant(None)
    if isinstance(last, ast.Expr):
        value = last.value
    else:
        body.append(last)
    result = ast.copy_location(ast.Assign([ast.Name(RESULT, ast.Store())], value), last)
    # The line of a frame tells which statement is running, so the loop needs a line of its own.
    loop = ast.increment_lineno(ast.parse(f"while {ADVANCE}(): pass"), last.end_lineno or last.lineno)
    return ast.fix_missing_locations(ast.Module([*body, result, *loop.body], []))


class WholeCellSession(CallSession):
    """Also saves between the statements of the cell, which are the user's own."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.flow.consume = None  # the cell may iterate over a generator itself

    def _on_point(self, point: Point) -> None:
        if RESULT in self.namespace:
            super()._on_point(point)
        else:
            JobSession._on_point(self, point)

    def _why_delayed(self, point: Point) -> str:
        if RESULT in self.namespace:
            return super()._why_delayed(point)
        return JobSession._why_delayed(self, point)
