"""Serialize the values of a job, and store their large parts as content."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, TypeVar

from lakeshore.base.integrations.registry import package_of
from lakeshore.base.patching import Assigned
from lakeshore.errors import ClaimLost, DispatchError, PackError
from lakeshore.functions.completions import left_parts, report_left
from lakeshore.wire.content import Split
from lakeshore.wire.registry import loses_state
from lakeshore.wire.versions import is_for_legacy_client
from lakeshore.worker import display
from lakeshore.worker.running.state import RunState

T = TypeVar("T")

_ITEMS_CHECKED: Final = 20
"""The number of items of an unserializable result that are checked for figures or numbers."""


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
