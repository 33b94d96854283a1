"""Pickle what a call has returned. Parts of its inputs stay the same objects when that is loaded."""

from __future__ import annotations

import io
import weakref
from typing import Any, NamedTuple

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.text import size
from lakeshore.cells import arrays, rebuild
from lakeshore.cells.clients import credentials, kinds
from lakeshore.cells.clients.search import DISTINCT_LENGTH
from lakeshore.cells.pickling.picklers import VariablePickler
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.journal.effects import Output
from lakeshore.cells.resume.journal.entries import MOST_RESULT_BYTES
from lakeshore.cells.resume.journal.inputs import Input, transient_pass
from lakeshore.cells.resume.obstacles import NotKept
from lakeshore.cells.resume.process import omissions
from lakeshore.functions.pickler import BoundedFile, Unpickler


class Outcome(NamedTuple):
    """What a call has produced. `edits` is as in `Inputs.edits`, and `was_online` as in `Observer`."""

    result: Any
    output: list[Output]
    edits: dict[int, dict[Any, Any]]
    was_online: bool


class _Pickler(VariablePickler):
    def __init__(
        self, file: BoundedFile, table: Table, inputs: list[Input], hidden: credentials.Hidden | None
    ) -> None:
        super().__init__(file, table, arrays.Anchors(), lambda _: True)  # buffers stay in the pickle
        self._inputs = inputs
        self._hidden = hidden
        self.instances: list[Any] = []

    def persistent_id(self, obj: Any) -> object:
        if self._hidden and type(obj) in (str, bytes):
            return self._hidden.replace("result", obj, has_client=False)
        if type(obj) not in ATOMS:
            key = id(obj)
            for place, each in enumerate(self._inputs):
                if key in each.objects:
                    return place, each.objects[key][0]
        return super().persistent_id(obj)

    def reducer_override(self, obj: Any) -> Any:
        self.instances.append(obj)
        if arrays.has_views(obj) and obj.base is not None:
            start, end = arrays.bounds(obj)
            for each in self._inputs:
                if any(low < end and start < high for low, high in map(arrays.bounds, each.arrays)):
                    raise NotKept("a result shares its memory with another array")
        return super().reducer_override(obj)


class Credentials:
    """Those of all clients, since a response may quote the headers of its request.

    Searching a client takes longer than the rest of a call's entry, so one search serves a whole batch.
    """

    def __init__(self, table: Table) -> None:
        self._table = table
        self._clients: list[weakref.ref[Any]] = []
        self._hidden: credentials.Hidden | None = None
        self._always_hidden: set[str] | None = None  # in all results of the batch

    def for_result(self) -> credentials.Hidden | None:
        """Return what to hide in the next result."""
        clients = list(kinds.known.values())
        if list(map(id, clients)) != [id(each()) for each in self._clients]:
            self._search(clients)
        texts = self._texts()
        self._always_hidden = texts if self._always_hidden is None else self._always_hidden & texts
        return self._hidden

    def end_batch(self) -> list[bytes]:
        """Search again, and return the credentials that a client has got meanwhile."""
        if self._always_hidden is None:
            return []
        self._search(list(kinds.known.values()))
        new = self._texts() - self._always_hidden
        self._always_hidden = None
        return [text.encode(errors="surrogatepass") for text in new if len(text) >= DISTINCT_LENGTH]

    def _search(self, clients: list[Any]) -> None:
        self._clients = list(map(weakref.ref, clients))
        code = credentials.memory.code or ()
        self._hidden = credentials.Hidden(clients, self._table, code) if clients else None

    def _texts(self) -> set[str]:
        return set() if self._hidden is None else set(self._hidden.references)


def pack(outcome: Outcome, table: Table, inputs: list[Input], secrets: Credentials) -> bytes:
    """Return the pickle of what a call with these inputs has produced."""
    file = BoundedFile(
        MOST_RESULT_BYTES, lambda: NotKept(f"a result is larger than {size(MOST_RESULT_BYTES)}")
    )
    try:
        pickler = _Pickler(file, table, inputs, secrets.for_result())
        with transient_pass():
            pickler.dump(tuple(outcome))
        omissions.check_pickles(pickler.instances)
    except NotKept:
        raise
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        raise NotKept("a result cannot be pickled in full") from None
    if pickler.instances and omissions.has_graph(pickler.instances):
        raise NotKept("a result has a graph for computing gradients")
    return file.getvalue()


class _Loader(Unpickler):
    def __init__(self, data: bytes, table: Table, inputs: list[Input]) -> None:
        super().__init__(io.BytesIO(data))
        self._table = table
        self._inputs = inputs

    def persistent_load(self, reference: Any) -> Any:
        if isinstance(reference, str):
            return rebuild.constant(reference)
        if isinstance(reference, bytearray):
            return credentials.resolve(reference)
        if isinstance(reference, int):
            return self._table.objects[reference]
        place, index = reference
        return self._inputs[place].by_index[index]


def load(data: bytes, table: Table, inputs: list[Input]) -> Outcome:
    """Return the value in a result of `pack`, given equal inputs."""
    try:
        return Outcome(*_Loader(data, table, inputs).load())
    except Exception as error:  # noqa: BLE001 - loading runs the user's code, which may raise anything
        raise NotKept(f"a result could not be loaded ({type(error).__name__})") from None
