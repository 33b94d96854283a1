"""`Entries`: choose the calls in which a library may start the user's code."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from types import MethodType
from typing import Any

from lakeshore.cells.resume.bodies import Site
from lakeshore.cells.resume.entries import runners, set_up, wrapped
from lakeshore.cells.resume.entries.budget import Budget
from lakeshore.cells.resume.entries.first_call import Attempt, FirstCall, Session
from lakeshore.cells.resume.entries.records import Entry, LibraryCall
from lakeshore.cells.resume.entries.repeated_call import RepeatedCall
from lakeshore.cells.resume.flow import Flow


class Entries:
    """The `flow.Entries` of one attempt."""

    def __init__(self, flow: Flow, session: Session) -> None:
        self._attempt = Attempt(flow, session)
        self._budgets: dict[Site, Budget] = {}

    def callee(self, site: Site, function: Any) -> Any:
        """Return a wrapper of a function that may start the user's code, or else the same object."""
        budget = self._budgets.get(site)
        if budget is not None and (budget.is_refused or not budget.has_time):
            return function
        if runners.is_run_magic(site.node):
            return functools.partial(self._call, site, runners.RunMagic())
        with contextlib.suppress(Exception):  # a library's object may raise anything
            if runners.is_runpy(function) or self._may_start_function(site, function):
                return functools.partial(self._call, site, function)
        return function

    def _may_start_function(self, site: Site, function: Any) -> bool:
        if wrapped.is_launcher(function):  # without arguments, it may examine the frame of its caller
            return site.node is not None and bool(site.node.args)
        functions = wrapped.wrapping_of(function, (), self._attempt.flow.is_users).functions
        called = function.__func__ if type(function) is MethodType else function
        return bool(functions) and functions[0] is not called  # `flow` has found no save points in that one

    def _call(self, site: Site, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        budget = self._budgets.setdefault(site, Budget())
        budget.n_calls += 1
        return FirstCall(self._attempt, site, LibraryCall(function, args, kwargs), budget).run()

    @staticmethod
    def recording(index: int) -> contextlib.AbstractContextManager[None]:
        """Return the context of a statement of the running script, for the code from `set_up`."""
        return set_up.recording(index)

    def resumed_callee(self, site: Site) -> Callable[[], Any]:
        """Return a function that repeats the saved call, and continues the user's code within it."""
        entry: Entry = self._attempt.flow.held.pop(site.entry_key)
        return RepeatedCall(self._attempt, site, self._budgets.setdefault(site, Budget()), entry).run
