"""The packed settings of a call. Jobs store these records, so add fields only at their ends."""

from __future__ import annotations

import functools
import zlib
from typing import Any, Final, Literal, NamedTuple

from lakeshore import wire
from lakeshore.functions.pickler import BoundedFile, Pickler

_LARGEST_BYTES: Final = 1024 * 1024
"""The size limit for one setting. A function among the options may capture any of the notebook's data."""


class Value(NamedTuple):
    """The value of a setting, and the module that has it."""

    name: str
    module: str
    pickled: bytes


class Step(NamedTuple):
    """Something that the notebook has done to a package.

    Attributes
    ----------
    subject : str
        The module of an import, or else what a note calls the step.
    needs : list of str
        The large packages that it would import. It waits until the job has those, or its own package.
    pickled : bytes
        The `Call` or `Assignment` of `lakeshore.cells.set_up.record`.
    """

    kind: Literal["import", "call", "assignment", "omission"]
    package: str
    subject: str
    needs: list[str]
    pickled: bytes = b""


class Settings(NamedTuple):
    """All settings of a call. `python` is the tag of the bytecode, and `notes` name what is missing."""

    python: str
    values: list[Value]
    steps: list[Step]
    loggers: list[Any]
    filters: list[Any]
    notes: list[str]

    def packed(self) -> bytes:
        """Return the stored form."""
        return zlib.compress(wire.pack(_as_lists(self)))


def _as_lists(value: Any) -> Any:
    return [_as_lists(item) for item in value] if isinstance(value, (list, tuple)) else value


@functools.lru_cache(maxsize=4)
def unpacked(data: bytes) -> Settings:
    """Undo `Settings.packed`."""
    python, values, steps, loggers, filters, notes, *_ = wire.unpack(zlib.decompress(data))
    values = [Value(*each[: len(Value._fields)]) for each in values]
    steps = [Step(*each[: len(Step._fields)]) for each in steps]
    return Settings(python, values, steps, loggers, filters, notes)


def small_pickle(value: object, kind: type[Pickler] = Pickler) -> bytes:
    """Pickle a value with the user's code that it has. This may raise any error."""
    file = BoundedFile(_LARGEST_BYTES, lambda: ValueError("it is too large"))
    kind(file, "").dump(value)
    return file.getvalue()


def has_code(pickled: bytes) -> bool:
    """Return whether a pickle may contain a function or a class by value."""
    return b"cloudpickle" in pickled
