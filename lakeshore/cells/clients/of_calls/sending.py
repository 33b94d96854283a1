"""Keep the credentials of a call's clients out of its pickle, by the rule that applies to a cell."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, TypedDict

from lakeshore.base.integrations import registry
from lakeshore.cells.call_settings.sender import _file_with
from lakeshore.cells.clients import credentials, kinds, lending, search
from lakeshore.cells.clients.of_calls.pickling import NAME, CallTable, ClientPickler, Rules, with_clients
from lakeshore.cells.pickling.reducers import REDUCERS
from lakeshore.errors import CaptureError
from lakeshore.functions.capture import Captured
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.hosted import host_of
from lakeshore.wire import Pickled


class SentClients(TypedDict):
    """The value of ``fn["clients"]``: whether the pickle lacks credentials, and their private file."""

    has_keys: bool
    file: str | None


def may_have_keys(classes: Iterable[type]) -> bool:
    """Return whether an ordinary pickle with instances of these classes may contain a credential."""
    return any(
        kinds.CLIENTS.for_class(each) is not None or REDUCERS.for_class(each) is kinds.note_request
        for each in classes
    )


def names_client(pickled: bytes) -> bool:
    """Return whether an ordinary pickle names a library that pickles its clients with their credentials."""
    named = (package for package in registry.imported() if package.encode() in pickled)
    return any(kind.has_own_pickle for kind in kinds.CLIENTS.declared(named))


class ClientSender:
    """Pickles one call for a plane. `captured` has the call's arguments and the values that it reads."""

    def __init__(self, plane: Plane, captured: Iterable[Captured]) -> None:
        found = capabilities(plane)
        table = CallTable({}, shares_files=found.path is not None or found.in_memory)
        self._plane = plane
        self._is_hosted = host_of(plane).placement() is not None
        self._variables = [each for each in captured if _is_variable(each)]
        self._rules = Rules(table, {id(each.value) for each in self._variables})
        self._clients: list[Any] = []

    def pickler(self, kind: Any, *, has_reducers: bool, copies_modules: bool) -> Callable[..., Any]:
        """Return what creates a pickler like `kind`. It replaces no credentials before `finds_keys`."""
        rules = self._rules = Rules(self._rules.table, self._rules.variables, has_reducers, copies_modules)
        return lambda *args, **kwargs: with_clients(kind)(*args, rules=rules, **kwargs)

    def finds_keys(self, pickler: ClientPickler) -> bool:
        """Return whether a complete pickle has credentials. If so, the call must be pickled again."""
        search.remember_owners(pickler.instances)
        self._clients = [each for each in pickler.instances if id(each) in kinds.known]
        if not self._clients and not pickler.has_requests:
            return False
        table = self._rules.table
        probes = {each.name: _as_probe(each.value) for each in self._variables}
        keys = credentials.shared_keys(probes) if table.shares_files else {}
        hidden = credentials.Hidden(self._clients, table, None, has_requests=pickler.has_requests, keys=keys)
        self._rules.hidden = hidden or None
        return bool(hidden)

    @property
    def has_replaced(self) -> bool:
        """Whether the last pickle has a reference in place of a credential."""
        return self._rules.hidden is not None and bool(self._rules.hidden.used[NAME])

    def hand_over(self) -> SentClients:
        """Prepare the clients' files and credentials for a worker, once the call has been pickled."""
        lending.lend(set(map(id, self._clients)))
        hidden = self._rules.hidden
        if hidden is None or not self.has_replaced:
            return SentClients(has_keys=False, file=None)
        if not self._is_hosted:
            used = tuple(credentials.HANDED_OVER + each.digest for each in hidden.used[NAME])
            private = {
                name: text for name, text in hidden.for_private_file().items() if name.startswith(used)
            }
            return SentClients(has_keys=True, file=_file_with(self._plane, private, {}))
        for reference in filter(credentials.Reference.is_only_here, hidden.used[NAME]):
            raise CaptureError(
                f"a client cannot be sent to another machine, because its {reference.label} is a credential, "
                "which is never stored. Put it into an environment variable on both machines, and create the "
                "client from that variable."
            )
        return SentClients(has_keys=True, file=None)


def _is_variable(captured: Captured) -> bool:
    if captured.kind == "argument":
        return True
    return captured.kind == "global" and captured.user.__globals__.get("__name__") == "__main__"


def _as_probe(value: object) -> Any:
    """Return the parts of a `Probe` that the search for keys reads."""
    return SimpleNamespace(root=value, seen={id(value): (1, value)})


def without_keys(shown: Any) -> Any:
    """Return an argument as listings show it. A `repr` may have been cut in the middle of a credential."""
    if type(shown) is Pickled:
        return Pickled(shown.type, shown.text and f"<{shown.type.rpartition('.')[2]}>", b"")
    text = repr(shown)
    return "***" if any(key in text for key in credentials.memory.texts.values()) else shown
