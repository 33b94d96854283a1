"""`Recorder`: answer the calls of one series from the journal, or turn them into entries."""

from __future__ import annotations

import contextlib
import io
import math
import re
import sys
import time
import weakref
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.patching import tolerating
from lakeshore.base.text import size
from lakeshore.cells import arrays, generators, rebuild
from lakeshore.cells.clients import credentials, kinds
from lakeshore.cells.clients.search import DISTINCT_LENGTH
from lakeshore.cells.pickling.picklers import VariablePickler
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.journal import effects
from lakeshore.cells.resume.journal.effects import Effects, Output
from lakeshore.cells.resume.journal.entries import MOST_RESULT_BYTES, CallLedger, Entry, SeriesId
from lakeshore.cells.resume.journal.inputs import TOO_SLOW, Input, Inputs, parts_of, transient_pass
from lakeshore.cells.resume.obstacles import NotKept
from lakeshore.cells.resume.process import omissions
from lakeshore.functions.pickler import BoundedFile, Unpickler

_BATCH_SHARE: Final = 0.02
"""The part of the time that comparing the shared inputs and storing batches may take."""
_MOST_PAUSE_SECONDS: Final = 30.0
_ONLINE: Final = frozenset({"http", "socket", "urllib", "xmlrpc"})
_LOCAL: Final = (sys.stdlib_module_names - _ONLINE) | {"", "__main__", "lakeshore", "cloudpickle"}
_WAITING: Final = re.compile(r"to_thread|run_in_executor|wrap_future|connect|subprocess")
_MOST_LOSSES: Final = 100
"""After this many calls in a row that cannot be kept, only one in this many is examined."""


@dataclass(slots=True)
class Recording:
    """A call that has begun.

    Attributes
    ----------
    random_before : dict or None
        The digests of the global generators, unless the call runs in another process.
    answer : tuple or None
        Its result and its output in an earlier attempt.
    busy_before : float or None
        The processor time of this process when a concurrent call began in it.
    """

    key: bytes = b""
    inputs: list[Input] = field(default_factory=list)
    random_before: dict[str, bytes] | None = None
    effects: Effects = field(default_factory=Effects)
    answer: tuple[Any, list[Output]] | None = None
    busy_before: float | None = None


class _Finished(NamedTuple):
    """A call whose shared inputs have yet to be compared."""

    entry: Entry
    shared: list[Input]


class Recorder:
    """The entries of a series whose calls all get the `shared` objects. Any thread may use it."""

    def __init__(self, ledger: CallLedger, id: SeriesId, shared: list[Any], *, is_concurrent: bool) -> None:
        self._ledger = ledger
        self._id = id
        self._shared = shared
        self._is_concurrent = is_concurrent
        self._inputs = Inputs(ledger.session.namespace, is_concurrent=is_concurrent)
        self._credentials = Credentials(self._inputs.table)
        self._finished: list[_Finished] = []
        self._finished_seconds = 0.0
        self._finished_bytes = 0
        self._next_batch_at = 0.0
        self._needed_seconds = 0.0
        self._n_finished = 0
        self._alone: Recording | None = None  # the running call, unless another has overlapped with it
        self._n_losses = 0
        self._has_reason = False
        with ledger.working():
            self._earlier = ledger.take_earlier(id)

    def has_earlier(self) -> bool:
        """Return whether entries of earlier attempts are left."""
        return bool(self._earlier.entries)

    def begin(self, item: object, *, is_here: bool) -> Recording | None:
        """Read the inputs of a call, and look for its answer."""
        if self._n_losses > _MOST_LOSSES and self._n_losses % _MOST_LOSSES and not self.has_earlier():
            self._n_losses += 1
            return None
        recording = Recording(busy_before=time.process_time() if is_here and self._is_concurrent else None)
        with self._ledger.working(), tolerating("record a call"):
            self._ledger.observer.add(self._id)
            self._alone = None if self._inputs.are_in_use() else recording
            try:
                recording.key, recording.inputs = self._acquire(item)
            except NotKept as error:
                recording.effects.problem = str(error)
                return recording
            if is_here:
                recording.random_before = effects.random_digests(generators.states())
            self._answer(recording)
            return recording
        return None

    def is_local(self, item: object) -> bool:
        """Return whether a call reaches only the parts of the standard library that stay in the process."""
        with self._ledger.working(), tolerating("record a call"), contextlib.suppress(NotKept):
            inputs = Inputs(self._ledger.session.namespace, is_concurrent=False)
            _, found = inputs.acquire(self._shared, list(parts_of(item)), self._ledger.allowance())
            return all(
                each.packages <= _LOCAL and not any(map(_WAITING.search, each.identifiers)) for each in found
            )
        return False

    def _acquire(self, item: object) -> tuple[bytes, list[Input]]:
        seconds = self._ledger.allowance() / 2  # the inputs are read again after the call
        if seconds <= self._needed_seconds:
            raise NotKept(TOO_SLOW)
        try:
            acquired = self._inputs.acquire(self._shared, list(parts_of(item)), seconds)
        except NotKept as error:
            if str(error) == TOO_SLOW:
                self._needed_seconds = 2 * seconds
            raise
        self._needed_seconds = 0.0
        return acquired

    def _answer(self, recording: Recording) -> None:
        equal = self._earlier.entries.get(recording.key)
        if not equal or not _still_applies(equal[0], recording):
            return
        entry = equal.popleft()
        if not equal:
            del self._earlier.entries[recording.key]
        try:
            outcome = load_outcome(entry.outcome, self._inputs.table, recording.inputs)
        except NotKept as error:
            self._ledger.note_repeated(self._id, str(error))
            return
        recording.answer = outcome.result, outcome.output
        if outcome.was_online and self._ledger.has_reconnected:
            self._ledger.session.note(
                f"the code before the calls of {self._id.name} used the network again. If it has reset "
                "something on a server, what the kept calls had written there is missing"
            )
        self._inputs.apply(outcome.edits, recording.inputs)
        generators.restore(entry.random_after)
        self._inputs.release(recording.inputs)
        self._ledger.count_answer(self._id.name)

    def finish(self, recording: Recording, result: object, seconds: float) -> None:
        """Make an entry for a call that has returned, and store a batch if that is due."""
        with self._ledger.working(), tolerating("record a call"):
            self._inputs.release(recording.inputs)
            self._note_waiting(recording, seconds)
            shared = [each for each in recording.inputs if each.is_shared]
            try:
                entry = self._entry(recording, result, seconds)
            except NotKept as error:
                self._lose(seconds, error)
            else:
                self._finished.append(_Finished(entry, shared))
                self._finished_seconds += seconds
                self._finished_bytes += len(entry.outcome)
            self._n_finished += 1
            # The first calls may have set something up, which the entries of the others expect.
            if self.has_earlier() and self._n_finished.bit_count() == 1:
                self._inputs.compare(shared)
            self._complete_batch_if_due()

    def _note_waiting(self, recording: Recording, seconds: float) -> None:
        """Count the time in which the process was idle. Repeating a request costs more than a delay."""
        if recording.busy_before is not None:
            busy = 0.0 if self._ledger.observer.is_online else time.process_time() - recording.busy_before
            self._ledger.note_waiting(max(seconds - busy, 0.0))

    def abandon(self, recording: Recording) -> None:
        """End a call without an entry."""
        with self._ledger.working():
            self._inputs.release(recording.inputs)

    def _entry(self, recording: Recording, result: object, seconds: float) -> Entry:
        done = recording.effects
        done.check()
        self._inputs.compare(each for each in recording.inputs if each.is_small or not each.is_shared)
        edits = self._inputs.edits(recording.inputs)
        _check_unchanged([each for place, each in enumerate(recording.inputs) if place not in edits])
        before, after = self._draws(recording)
        outcome = Outcome(result, done.output, edits, self._ledger.observer.is_online)
        data = pack_outcome(outcome, self._inputs.table, recording.inputs, self._credentials)
        return Entry(recording.key, seconds, data, done.read, before, after)

    def _draws(self, recording: Recording) -> tuple[dict[str, bytes], dict[str, Any]]:
        """Return `Entry.random_before` and `Entry.random_after`."""
        before = recording.random_before
        if before is None:
            return {}, {}
        states = generators.states()
        digests = effects.random_digests(states)
        drawn = {name: states[name] for name in before if digests.get(name, before[name]) != before[name]}
        is_alone = self._alone is recording and len(self._ledger.observer.busy) == 1
        if is_alone or not self._is_concurrent:
            return {name: before[name] for name in drawn}, drawn
        # Nothing tells which of the running calls has drawn. HTTP clients do so for the pause before a
        # retry, and the numbers that follow then differ between uninterrupted runs too.
        is_named = any("random" in each.packages for each in recording.inputs)
        is_jitter = self._ledger.observer.is_online and not is_named
        for name in drawn:
            if name != "random" or not is_jitter:
                raise NotKept(f"they draw from the global generator of `{name}` at the same time")
        return {}, drawn

    def _lose(self, seconds: float, error: NotKept) -> None:
        self._n_losses += str(error) != TOO_SLOW
        self._ledger.add_loss(self._id, seconds, None if self._has_reason else str(error))
        self._has_reason = True
        self._ledger.session.expect_obstacle(f"the calls of {self._id.name} are not kept, because {error}")

    def _complete_batch_if_due(self) -> None:
        began = time.monotonic()
        if began < self._next_batch_at and not self._ledger.is_due(-math.inf, self._finished_bytes):
            return
        if self._ledger.is_due(self._finished_seconds, self._finished_bytes):
            self._complete_batch()
            pause = min((time.monotonic() - began) / _BATCH_SHARE, _MOST_PAUSE_SECONDS)
            self._next_batch_at = began + pause if self._ledger.interval else 0.0

    def _complete_batch(self) -> None:
        finished, self._finished = self._finished, []
        self._finished_seconds = 0.0
        self._finished_bytes = 0
        self._inputs.compare({each for call in finished for each in call.shared})
        new_credentials = self._credentials.end_batch()
        for entry, shared in finished:
            try:
                _check_unchanged(shared)
                if any(each in entry.outcome for each in new_credentials):
                    raise NotKept("a result has a new credential, which is not stored")
                self._ledger.add(self._id, entry)
                self._n_losses = 0
            except NotKept as error:
                self._lose(entry.seconds, error)
        self._ledger.store_if_due()

    def rest(self) -> None:
        """Learn that no call is running, so that the cell may now change the inputs."""
        if self._id not in self._ledger.observer.busy:
            return
        with self._ledger.working(), tolerating("record a call"):
            if self._inputs.are_in_use():  # another thread has just begun one
                return
            self._ledger.observer.discard(self._id)
            self._complete_batch()
            self._inputs.forget()
            self._alone = None


def _check_unchanged(inputs: list[Input]) -> None:
    for each in inputs:
        if each.has_changed:
            raise each.change()


def _still_applies(entry: Entry, recording: Recording) -> bool:
    """Return whether the generators and the files that an entry has used are as they were then."""
    if not entry.random_before.items() <= (recording.random_before or {}).items():
        return False
    return all(effects.version_of(path) == version for path, version in entry.files.items())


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
        if self._always_hidden is None or list(map(id, clients)) != [id(each()) for each in self._clients]:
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
        keys = credentials.keys_for(self._table, {})
        self._hidden = credentials.Hidden(clients, self._table, code, keys=keys) if clients or keys else None

    def _texts(self) -> set[str]:
        return set() if self._hidden is None else set(self._hidden.references)


def pack_outcome(outcome: Outcome, table: Table, inputs: list[Input], secrets: Credentials) -> bytes:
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
            return credentials.resolve(reference, needs_keys=True)
        if isinstance(reference, int):
            return self._table.objects[reference]
        place, index = reference
        return self._inputs[place].by_index[index]


def load_outcome(data: bytes, table: Table, inputs: list[Input]) -> Outcome:
    """Return the value in a result of `pack_outcome`, given equal inputs."""
    try:
        return Outcome(*_Loader(data, table, inputs).load())
    except Exception as error:  # noqa: BLE001 - loading runs the user's code, which may raise anything
        raise NotKept(f"a result could not be loaded ({type(error).__name__})") from None
