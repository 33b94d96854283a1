"""What the ``resume`` module of an integration can say about the callables that start the user's code."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

from lakeshore.base.integrations.features import Feature


class Wrappers(NamedTuple):
    """What the callables of a package do with the user's functions, if they are no ordinary decorators.

    Attributes
    ----------
    launchers : collection of str
        The names of its functions that start a function among their arguments.
    commands : collection of str
        The names of the methods with which its objects start a function, which they may keep at any depth.
    compilers : tuple of str
        The beginnings of the names of its modules whose wrappers compile a function instead of calling it.
    repeatable : callable, optional
        Makes the way to the user's function harmless and alike in all attempts, so that it needs no checks.
        It takes the Unix time of the first call and whether this is a later one, and returns a context.
    """

    launchers: Collection[str] = ()
    commands: Collection[str] = ()
    compilers: tuple[str, ...] = ()
    repeatable: Callable[[float, bool], AbstractContextManager[object]] | None = None


WRAPPERS: Final = Feature[Wrappers]("resume")
