"""How a class declares that it is a client, and the clients that this process has."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, TypeVar

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.registry import package_of
from lakeshore.cells.clients.places import Place

T = TypeVar("T")
DRIVERS: Final = Feature[Callable[[Any], Any]]("clients")
"""For the classes that wrap a driver's connection, the function that returns it, or None if it is closed."""
collected: Final[ContextVar[list[Any] | None]] = ContextVar("lakeshore_received_clients", default=None)


class Client(NamedTuple):
    """A class of clients, or of their parts. Each function receives an instance.

    Attributes
    ----------
    reduce : callable
        A reducer as in `REDUCERS`. Merely using the client must not change its result.
    database : callable
        Returns the file of the database that it has open, or None.
    settle : callable
        Completes its files, because another process is about to use them.
    reopen : callable
        Opens its database again, because the file has been replaced.
    refresh : callable
        Drops what it has cached of its database, because the file may have been overwritten.
    has_database_server : callable
        Returns whether it may commit changes on a server, which a resumed cell would repeat.
    has_own_pickle : bool
        Whether its library pickles it. Its credentials are then stored if it might not load otherwise.
    check_whole : callable
        Raises `Obstacle` if a kernel has saved its data, but not all of its state.
    """

    reduce: Callable[[Any, Any], Any]
    database: Callable[[Any], Place | None] = lambda _: None
    settle: Callable[[Any], object] = lambda _: None
    reopen: Callable[[Any], object] = lambda _: None
    refresh: Callable[[Any], object] = lambda _: None
    has_database_server: Callable[[Any], bool] = lambda _: False
    has_own_pickle: bool = False
    check_whole: Callable[[Any], object] = lambda _: None


CLIENTS: Final = Feature[Client]("clients")
"""The classes of clients, including their subclasses. A snapshot can continue their ``with`` blocks."""

known: Final[weakref.WeakValueDictionary[int, Any]] = weakref.WeakValueDictionary()
"""The clients that this process has pickled or loaded, and the objects that own them, by `id`."""
loaded: Final[weakref.WeakValueDictionary[int, Any]] = weakref.WeakValueDictionary()
"""Those that another process has created."""


SERVER: Final = "the database server"


def note_statement(database: str, statement: object) -> None:
    """Report a statement that is about to be sent to a `SERVER`. A cell that can resume replaces this."""


def remember(client: T) -> T:
    """Add an object to `known`, and return it."""
    with contextlib.suppress(TypeError):  # it has no weak references
        known[id(client)] = client
    return client


def has_own_pickle(obj: object) -> bool:
    """Return `Client.has_own_pickle` for a client or an owner."""
    kind = CLIENTS.for_class(type(obj))
    return kind is not None and kind.has_own_pickle


def remember_loaded(client: T) -> T:
    """Add an object to `known` and `loaded`, and return it."""
    loaded[id(client)] = client
    return remember(add_received(client))


def with_kinds(clients: list[Any] | None = None) -> list[tuple[Any, Client]]:
    """Return some clients, or all `known` ones, each with its declaration."""
    chosen = list(known.values()) if clients is None else clients
    found = ((each, CLIENTS.for_class(type(each))) for each in chosen)
    return [(each, kind) for each, kind in found if kind is not None]


def blank(kind: Any) -> Any:
    """Return a client without attributes."""
    return remember_loaded(object.__new__(kind))


def as_unused(client: object, *dropped: str, **initial: Any) -> tuple[Any, ...]:
    """Reduce an object to its attributes, without those that use has added, and with some `initial` ones."""
    attributes = dict(vars(client)) | initial
    kept = {
        name: value
        for name, value in attributes.items()
        if name not in dropped and not (_is_cached(client, name) and _is_untouched(value, client))
    }
    return blank, (type(client),), kept


def _is_cached(owner: object, name: str) -> bool:
    return isinstance(getattr(type(owner), name, None), functools.cached_property)


def _is_untouched(value: object, owner: object) -> bool:
    """Return False if a part has been replaced, as tracers do with ``client.chat.completions.create``."""
    packages = {package_of(each.__module__) for each in type(owner).__mro__[:-1]} - {"__main__"}
    if package_of(type(value).__module__) not in packages:
        return False
    for name, each in dict(libraries.attributes_of(value)).items():
        if _is_cached(value, name) and not _is_untouched(each, value):
            return False
        if callable(getattr(type(value), name, None)):
            return False
    return True


def add_received(client: T) -> T:
    """Record that this thread has loaded a client, and return the client."""
    clients = collected.get()
    if clients is not None:
        clients.append(client)
    return client
