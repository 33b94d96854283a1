"""The statements and the jobs that run in the kernel's process at the same time."""

from __future__ import annotations

import contextlib
import marshal
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from types import CodeType, FunctionType
from typing import Any, Final

from lakeshore.analysis.bytecode import string_literals
from lakeshore.analysis.mentions import Mentions
from lakeshore.analysis.parts import closure_of
from lakeshore.base.thread_jobs import ThreadCall

_SUBMITTING: Final = r"(?i)lakeshore\..*(submit|call|map|thunk|udf)"
_TIMING_MAGICS: Final = ("time", "timeit", "prun")


def remedy() -> str:
    """Return the sentence that says how to avoid a thread."""
    if not hasattr(os, "fork"):
        return "To avoid this, use a worker with --process, which needs Linux, macOS or WSL"
    return "To avoid this, stop the worker, and start it again with `%lakeshore worker start QUEUE --process`"


@dataclass(eq=False)
class Statement:
    """A top-level statement of a cell. `submitted` has the functions that it names, but does not call."""

    code: CodeType
    namespace: dict[str, Any]
    submitted: Sequence[object] = ()
    is_harmless: bool | None = None
    label = "a cell of the notebook"

    @cached_property
    def mentions(self) -> Mentions:
        """What the statement uses. This is nothing if it submits jobs, since it then names their code."""
        found = Mentions(self.submitted)
        found.add_statement(self.code, self.namespace)
        if "get_ipython" in found.words:
            for code in _timed_code(string_literals(self.code)):
                found.add_statement(code, self.namespace)
        return Mentions() if found.matches(_SUBMITTING) else found


def _timed_code(arguments: frozenset[str]) -> list[CodeType]:
    """Return the code that a magic such as ``%time`` runs by itself."""
    codes = []
    for text in () if arguments.isdisjoint(_TIMING_MAGICS) else arguments:
        without_options = re.sub(r"^(-\w ?\d* +)*", "", text)
        with contextlib.suppress(SyntaxError, ValueError):
            codes.append(compile(without_options, "<magic>", "exec"))
    return codes


def _whole_cell(function: object) -> CodeType | None:
    """Return the code of the cell that a function from `lakeshore.notebook.whole` runs, or None."""
    if type(function) is not FunctionType:
        return None
    from lakeshore.functions.transport import WHOLE_CELL  # loading the extension does not need it

    if WHOLE_CELL not in vars(function):
        return None
    blob, _, _ = next(each for each in closure_of(function).values() if type(each) is tuple)
    code: CodeType = marshal.loads(blob)  # noqa: S302 - the job is already running it
    return code


@dataclass(eq=False)
class Job:
    """A job function that is running.

    Attributes
    ----------
    folder : str or None
        The working directory at its start, or None if that was deleted.
    callers : sequence
        The statements that wait for it in place of doing its work.
    changed : set of str
        The labels of the states that only this job can have changed.
    rivals : dict
        Who else has changed a state during the job, by the state's label.
    """

    call: ThreadCall
    callers: Sequence[Statement]
    folder: str | None
    changed: set[str] = field(default_factory=set)
    rivals: dict[str, str] = field(default_factory=dict)
    _reported: set[str] = field(default_factory=set)
    label = "another job"

    @cached_property
    def mentions(self) -> Mentions:
        """What the function uses."""
        found = Mentions()
        function = self.call.values[0]
        cell = _whole_cell(function)
        if cell is None:
            found.add_values(self.call.values)
        else:
            found.add_values([FunctionType(cell, function.__globals__)])
        return found

    def report(self, subject: str, text: str) -> None:
        """Write a note to the job's log, once for each subject. Only the first has the explanation."""
        if subject in self._reported:
            return
        if not self._reported:
            text += f". A job on a thread shares the kernel's process. {remedy()}"
        self._reported.add(subject)
        self.call.note(text)
