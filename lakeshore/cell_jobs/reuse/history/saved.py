"""The history as plain values, for the saves of the durable kernel."""

from __future__ import annotations

import ast
import contextlib
from collections.abc import Callable
from typing import Any

from lakeshore.cell_jobs.reuse.history.recorder import History
from lakeshore.cell_jobs.reuse.history.records import Executed, Execution

Saved = list[dict[str, Any]]


def to_saved(history: History, redacted: Callable[[str], str], *, is_running: bool) -> Saved:
    """Return a history without credentials. A cell that `is_running` is inferred after a recovery."""
    saved = []
    for execution in history.executions:
        fields = {**vars(execution), "text": redacted(execution.text)}
        fields["statements"] = [_fields_of(record, redacted) for record in execution.statements]
        if is_running and execution is history.current:
            fields["is_observed"] = False
        saved.append(fields)
    return saved


def _fields_of(record: Executed, redacted: Callable[[str], str]) -> dict[str, Any]:
    fields = {name: value for name, value in vars(record).items() if value}
    fields |= {"count": record.count, "source": redacted(record.source)}
    if fields["source"] != record.source:
        fields["obstacle"] = "contains a credential, which the recovered kernel no longer has"
    fields["after"] = {name: value for name, value in record.after.items() if not _is_secret(value, redacted)}
    return fields


def _is_secret(literal: str | bytes, redacted: Callable[[str], str]) -> bool:
    if not isinstance(literal, str) or literal[0] not in "'\"":
        return False
    text = ast.literal_eval(literal).strip()
    return bool(redacted(text) != text)


def restore(history: History, saved: Saved) -> None:
    """Give a recovered kernel its history."""
    with contextlib.suppress(TypeError):  # another release has other fields, so the statements are inferred
        for fields in saved:
            statements = [Executed(**each) for each in fields["statements"]]
            history.executions.append(Execution(**{**fields, "statements": statements}))
