"""`Applied`: the loop of a library's method that calls a function for each item, and collects the results.

A resumed statement calls the method again, and its first calls return the saved results. The method must make
the same calls in the same order, and change nothing before it has all results.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, Final

from lakeshore.base.patching import Assigned
from lakeshore.cells.resume.loops.base import Loop, Pulse, retarget
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.process.user_code import UserCode

_starting: Final[ContextVar[Applied | None]] = ContextVar("lakeshore_applied", default=None)


class Applied(Loop):
    """A call of the method `name`. The patch of that method must pass its function to `with_points`."""

    def __init__(self, name: str, method: Any, /, *args: Any, **kwargs: Any) -> None:
        self.owner = method.__self__
        self._name = name
        self._args = args
        self._kwargs = kwargs
        self._results: list[Any] = []

    def __getstate__(self) -> dict[str, Any]:
        # The second call would loop over what the function has made of the data.
        if UserCode.of_value([self._args, self._kwargs]).reaches(self.owner):
            raise Obstacle(f"the function may change the data that `{self._name}` reads. Apply it to a copy")
        return vars(self)

    def run(self, offer: Callable[[], object]) -> Any:
        """Call the method."""
        __tracebackhide__ = True
        self._pulse = Pulse(lambda: bool(offer()))
        try:
            with Assigned(_starting, self):
                return getattr(self.owner, self._name)(*self._args, **self._kwargs)
        finally:
            self._results = []

    def wrap(self, function: Callable[..., Any], detach: Callable[[Any], Any]) -> Callable[..., Any]:
        """See `with_points`."""
        earlier: Iterator[Any] = iter(self._results.copy())

        def call(*args: Any, **kwargs: Any) -> Any:
            __tracebackhide__ = True
            for result in earlier:
                return result
            if self._pulse.finds_cheap():
                retarget(wrapper(), function)
            self._pulse.offer()
            try:
                result = function(*args, **kwargs)
            except BaseException:  # the library may try again in another way
                retarget(wrapper(), function)
                raise
            self._results.append(detach(result))
            self.n_done += 1
            return result

        partial = functools.partial(call)
        wrapper = weakref.ref(partial)
        return partial


def with_points(owner: object, function: Any, detach: Callable[[Any], Any]) -> Any:
    """Return the function to apply to `owner`, with save points if a statement has called the method.

    `detach` returns a result in the form in which the method keeps it.
    """
    loop = _starting.get()
    _starting.set(None)
    return loop.wrap(function, detach) if loop is not None and loop.owner is owner else function
