"""Decide whether a statement that is within a library's call can run again, to continue that call."""

from __future__ import annotations

import ast
from types import FrameType
from typing import Final

from lakeshore.cells.resume.flow import Flow, Point
from lakeshore.cells.resume.obstacles import Obstacle

_EFFECTS: Final = (ast.Call, ast.NamedExpr, ast.Await, ast.comprehension)


def point_of_call(flow: Flow, innermost: FrameType) -> Point:
    """Return the statement whose call has led to a frame. Raise `Obstacle` if it cannot be repeated."""
    point = flow.running_point(innermost)
    if point is None or not _is_plain_call(point.place.statement) or _has_users_frame(flow, point, innermost):
        raise Obstacle(
            "the statement that started the training cannot be repeated. Call the method in a statement of "
            "its own, with variables as its arguments"
        )
    return point


def _is_plain_call(statement: ast.stmt) -> bool:
    if not isinstance(statement, (ast.Expr, ast.Assign, ast.Return)):
        return False
    call = statement.value
    if not isinstance(call, ast.Call):
        return False
    return not any(isinstance(node, _EFFECTS) and node is not call for node in ast.walk(call))


def _has_users_frame(flow: Flow, point: Point, innermost: FrameType) -> bool:
    """Return whether the call goes through one of the user's functions, which would run twice."""
    outermost = flow.frames(innermost)[point.body]
    frame: FrameType | None = innermost
    while frame is not None and frame is not outermost:
        if flow.is_users(frame.f_globals):
            return True
        frame = frame.f_back
    return False
