"""Store what a job function yields and returns."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, TypeVar

from lakeshore import wire
from lakeshore.base import interrupts
from lakeshore.base.integrations.registry import package_of
from lakeshore.base.patching import Assigned
from lakeshore.context import current, written_keys
from lakeshore.errors import ClaimLost, DispatchError, KeyContractError, PackError
from lakeshore.functions.completions import left_parts, report_left
from lakeshore.functions.yields import Yields
from lakeshore.planes.contract import RESULT_SUFFIX
from lakeshore.wire import FrameKind
from lakeshore.wire.codecs import plain_packb
from lakeshore.wire.content import Split
from lakeshore.wire.large import BYTES, Packed, cut
from lakeshore.wire.origin import is_submitted_call
from lakeshore.wire.registry import loses_state
from lakeshore.wire.versions import is_for_legacy_client
from lakeshore.worker import display, rich_values
from lakeshore.worker.outcome import Document, Done
from lakeshore.worker.output import COMMIT_BYTES
from lakeshore.worker.reporting import checkpoints
from lakeshore.worker.running.state import RunState
from lakeshore.worker.running.uploads import Uploads

RESULT_BYTES: Final = 60 * 1024 * 1024
"""A result above this size does not fit into one request to a control plane. If it cannot be stored as
content, because the client or the control plane is a legacy one, it is stored in pieces."""
_NUMBER_BYTES: Final = 9
"""The largest size of None, a bool, a float or an int of 64 bits on the wire."""
_NATIVE: Final = frozenset({type(None), bool, int, float, str})
"""The types that msgpack stores exactly or refuses, and that have no parts."""
_MOST_ITEMS: Final = 64
_LONGEST_TEXT: Final = 1000
"""With `_MOST_ITEMS`, this keeps a value far below the size at which it is split or stored as content."""
_VALUE: Final = int(FrameKind.VALUE)
T = TypeVar("T")
_ITEMS_CHECKED: Final = 20
"""The number of items of an unserializable result that are checked for figures or numbers."""


class Results:
    """The stream and the result of one attempt."""

    def __init__(self, state: RunState, packer: Packer, uploads: Uploads) -> None:
        self._state = state
        self._packer = packer
        self._uploads = uploads
        self.frames = 0
        self._has_earlier_values = False
        self._items: rich_values.YieldedItems | None = None

    def continue_from(self, saved: checkpoints.Saved) -> None:
        """Continue the stream where it was when a checkpoint was saved."""
        self.frames = saved.frames
        self._has_earlier_values = saved.frames > 0

    def emit(self, value: Any) -> None:
        """Write one yielded value. An interrupt waits until that is done."""
        with interrupts.postponed():
            self._emit(value)

    def _emit(self, value: Any) -> None:
        self._state.check_process("yield")
        self._state.stop_if_affected()
        self._uploads.publish(current(), value)  # a reader of the stream may open the file immediately
        try:
            frames = self._frames_of(value)
        except (DispatchError, PackError) as exc:
            raise self._after_storing_small_parts(value, "value", exc) from None
        with self._state.claim:
            self._state.sink.values(frames)
        self.frames += len(frames)
        if self._packer.has_pickled and rich_values.has_panel(self._state.envelope):
            self._items = self._items or rich_values.YieldedItems(self._state.sink)
            self._items.show(value)

    def _frames_of(self, value: Any) -> list[bytes]:
        frame = flat_frame(value, self.frames, self._state.rules.max_payload)
        if frame is not None:
            self._packer.has_pickled = False
            return [frame]
        return self._packer.pack(wire.value_frames, value, self.frames)

    def manifest(self, yields: Yields) -> Any:
        """Return the result of a generator that returned None: the keys yielded by all of its attempts."""
        if not self._has_earlier_values or not yields.are_keys:
            return yields.manifest()
        packed = self._state.sink.yielded_keys(self.frames)
        return None if packed is None else wire.unpack(packed)

    def check(self, result: Any, yielded: list[str]) -> None:
        """Check that the written keys were returned. A job that fails this check is not retried.

        The result of such a job is saved as the last value of its stream.
        """
        self._state.cancel.hold(True)  # the function has returned, so no interrupt may cost its result
        # A cell or a notebook returns no keys, and the magic's call must not fail unless the plain one does.
        cfg = self._state.envelope.cfg
        if "process" in cfg or type(result) is Document or (is_submitted_call(cfg) and "is_udf" not in cfg):
            yielded = [*yielded, *(key.given for key in written_keys())]
        run = current()
        self._uploads.outputs.mentioned_in([result, yielded], run)  # this mends links between keys
        try:
            run.check_keys(result, frozenset(yielded))
        except KeyContractError as exc:
            if result is not None:
                with suppress(PackError):
                    self.emit(result)
                    note = "lakeshore: the result was saved as the last value of the job's stream"
                    print(note, file=sys.stderr)  # noqa: T201 - output for the user
            self._state.refused = exc
            raise

    def finish(self, value: Any) -> Done:
        """Store the result of the function."""
        if self._items is not None:
            self._items.finish()
        if self._is_plain_number(value):  # it has no large parts, needs no pickle, and is no table
            return Done(plain_packb(value), self.frames)
        try:
            packed = self._packed_result(value)
        except (DispatchError, PackError) as exc:
            raise self._after_storing_small_parts(value, "result", exc) from None
        envelope = self._state.envelope
        if rich_values.has_panel(envelope):
            rich_values.show_result(self._state.sink, value, packed, is_swept="sweep" in envelope.cfg)
        return Done(packed, self.frames)

    def _is_plain_number(self, value: Any) -> bool:
        """Return whether a result is None or a number that msgpack stores exactly, within the limit."""
        kind = type(value)
        is_exact = value is None or kind is float or kind is bool or (kind is int and value.bit_length() < 64)
        limit = self._state.rules.max_payload
        return is_exact and (limit is None or limit >= _NUMBER_BYTES)

    def _packed_result(self, value: Any) -> bytes:
        if type(value) is Document:
            return self._store_document(value)
        packed = self._packer.pack(wire.pack_apart, value, is_result=True)
        if len(packed) <= RESULT_BYTES:
            return b"".join(packed.whole())
        from lakeshore.functions.results import described
        from lakeshore.metrics.numbers import numbers_in

        return self._store(packed, *described(value), numbers_in(value))

    def _store_document(self, document: Document) -> bytes:
        if not self._packer.splits():
            return self._store(wire.pack_apart(document.data), document.type, document.text, {})
        split = Split(self._packer.splits)
        stored = replace(split.leaf(document, BYTES, document.data), type=document.type, text=document.text)
        self._packer.put(split)
        return wire.pack(stored)

    def _store(self, packed: Packed, kind: str, text: str, numbers: dict[str, float]) -> bytes:
        """Write a large result to its journal, and return the placeholder for the job's row."""
        for piece in cut(packed.apart(), COMMIT_BYTES):
            try:
                with self._state.claim:
                    self._state.sink.result(wire.value_frames(piece))
            except DispatchError as exc:
                if not isinstance(exc, ClaimLost):  # a retry would produce the same result
                    self._state.refused = exc
                raise
        journal = self._state.claimed.id + RESULT_SUFFIX
        return wire.pack(wire.LargeResult(journal, kind, text, packed.sizes(), numbers))

    def _after_storing_small_parts(
        self, value: Any, name: str, error: DispatchError | PackError
    ) -> Exception:
        """If `error` says that a value is too large, yield what fits. Return the error that fails the job."""
        # An executor would take the yielded value for the results of a batch.
        if not self._is_too_large(error) or self._packer.is_shrinking or "pooled" in self._state.envelope.fn:
            return error
        from lakeshore.worker.reporting.small_parts import smaller_versions  # it loads cloudpickle

        self._packer.is_shrinking = True
        for rest in smaller_versions(value, name):
            try:
                self.emit(rest.value)
            except (DispatchError, PackError) as again:
                if self._is_too_large(again):
                    continue
                raise
            error = type(error)(
                f"{rest.named()} could not be stored: {str(error).rstrip('.')}. The rest of the {name} was "
                "saved as the last value of the job's stream"
            )
            break
        self._state.refused = error
        return error

    def _is_too_large(self, error: DispatchError | PackError) -> bool:
        """Return whether an error says that the store, or LAKESHORE_MAX_PAYLOAD, has refused a value."""
        return error.too_large if isinstance(error, PackError) else error is self._state.refused


def flat_frame(value: Any, seq: int, limit: int | None) -> bytes | None:
    """Return the frame that `wire.value_frames` would, or None if the value needs that function."""
    if type(value) is not dict:
        parts = [value]
    elif len(value) <= _MOST_ITEMS:
        parts = [*value, *value.values()]
    else:
        return None
    for part in parts:
        kind = type(part)
        if kind not in _NATIVE or (kind is str and len(part) > _LONGEST_TEXT):
            return None
    try:
        frame = plain_packb([_VALUE, seq, value, None])
    except Exception:  # noqa: BLE001 - such as a huge int or a lone surrogate, which the general path handles
        return None
    return frame if limit is None or len(frame) <= limit else None


class Packer:
    """Packs results, yielded values and checkpoints, and uses pickle only if the worker allows it."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._named_parts: set[str] = set()
        self.is_shrinking = False  # whether the small parts of a value that is too large are being stored
        self.has_pickled = False  # whether the latest value needed a pickle

    def pack(self, pack: Callable[..., T], value: Any, *args: Any, is_result: bool = False) -> T:
        """Pack a result or a yielded value, and store its large parts.

        A yielded tensor keeps the wire format, so that whoever follows a loss needs no GPU. So does a result
        whose reader would not load a pickle by itself.
        """
        envelope = self._state.envelope
        split = Split(self.splits)
        with Assigned(is_for_legacy_client, envelope.accepts == 1):
            is_exact = is_result and self._state.rules.trusted and envelope.accepts > 1
            may_omit = not (is_result and "pooled" in envelope.fn)  # a pool raises, too
            packed = self.pack_into(split, pack, value, *args, is_exact=is_exact, may_omit=may_omit)
        if split.parts:
            self.put(split)
        return packed

    def pack_into(
        self, split: Split, pack: Callable[..., T], value: Any, *args: Any, is_exact: bool, may_omit: bool
    ) -> T:
        """Call `pack` with the value, or with its pickle if the wire format cannot represent it.

        Parameters
        ----------
        is_exact : bool
            Whether the device, the views, the gradient or the hooks of a tensor are worth a pickle.
        may_omit : bool
            Whether a text may replace a part that cannot be pickled.
        """
        limit = self._state.rules.max_payload
        self.has_pickled = is_exact and self._state.rules.allow_pickled and loses_state(value)
        try:
            if not self.has_pickled:
                try:
                    return pack(value, *args, limit=limit, split=split)
                except PackError as exc:
                    if exc.too_large or not self._state.rules.allow_pickled:
                        raise
                split.take()
                self.has_pickled = True
            pickled = self._pickled(value, may_omit=may_omit)
            if is_exact and type(value) is not dict:
                pickled = replace(pickled, numbers=_columns_of(value))
            return pack(pickled, *args, limit=limit, split=split)
        except PackError as exc:
            raise self._refused_value(exc, value) from None

    def _pickled(self, value: Any, *, may_omit: bool) -> Any:
        """Pickle a value, and name each part that it lacks once in the job's log."""
        from lakeshore.functions.results import pickled  # few jobs need it, and it loads cloudpickle

        parts: set[str] = set()
        with Assigned(left_parts, parts):
            result = pickled(value, self.splits, may_omit=may_omit)
        report_left(parts - self._named_parts)
        self._named_parts |= parts
        return result

    def splits(self) -> bool:
        """Return whether the large parts of the job's values are stored as content."""
        return self._state.envelope.accepts > 1 and self._state.sink.content.is_possible()

    def put(self, split: Split) -> None:
        """Store the large parts of a value that was just packed."""
        from lakeshore.planes.content.store import StorageError  # most jobs have no large values

        try:
            with self._state.claim:
                self._state.sink.content.put("job", split, waits=not self.is_shrinking)
        except DispatchError as exc:
            if not isinstance(exc, (ClaimLost, StorageError)):  # a retry would produce the same value
                self._state.refused = exc
            raise

    def _refused_value(self, exc: PackError, value: Any) -> PackError:
        """Display an unserializable value in the log, and return an error that prevents a pointless retry."""
        hint = _hint(value) if exc.no_codec else ""
        refused = self._state.refused = PackError(f"{exc}{hint}")
        refused.too_large = exc.too_large
        if not self._state.is_forked():
            try:
                self._state.sink.display(display.abridged(value))
            except Exception as error:  # noqa: BLE001 - user code raised, but the PackError matters more
                print(f"[lakeshore: displaying the value raised {type(error).__name__}]", file=sys.stderr)  # noqa: T201 - output for the user
        return refused


def _columns_of(value: Any) -> dict[str, float]:
    """Return the numbers of a result such as a loss on a GPU, by their names in the table of a sweep."""
    from lakeshore.metrics.numbers import numbers_in  # few jobs need it

    if type(value) is tuple:
        return numbers_in({f"result[{n}]": item for n, item in enumerate(value[:_ITEMS_CHECKED])})
    return numbers_in({"result": value})


def _hint(value: Any) -> str:
    """Return advice on saving an object that cannot be serialized, such as a figure or a fitted model."""
    parts = [value, *value[:_ITEMS_CHECKED]] if isinstance(value, (list, tuple)) else [value]
    if isinstance(value, dict):
        parts += list(value.values())[:_ITEMS_CHECKED]
    plotting = display.PLOTTING.declared(package_of(getattr(type(part), "__module__", "")) for part in parts)
    if plotting:
        return f". {plotting[0].advice}"
    if getattr(type(value), "__module__", "") in ("builtins", "collections"):
        return ""
    return ". To save the object, pickle it to run.write('it.pkl') and return 'it.pkl'"
