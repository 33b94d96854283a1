"""Contain the panics of libraries that are written in Rust, such as polars, like any other errors.

A `PanicException` derives from `BaseException`, and each library has a class of its own, so it is recognized
by its name: https://docs.rs/pyo3/latest/pyo3/panic/struct.PanicException.html
"""

from __future__ import annotations

import contextlib
import copy
import reprlib
import sys
from typing import Any, cast


class Panic(Exception):
    """A library has panicked."""


def _is_panic(kind: type) -> bool:
    return kind.__name__ == "PanicException" and kind.__module__ == "pyo3_runtime"


def or_errors() -> tuple[type[Exception], ...]:
    """Return the classes for an ``except`` clause that catches each `Exception` and each panic."""
    kind = type(sys.exception())
    return (Exception, cast("type[Exception]", kind)) if _is_panic(kind) else (Exception,)


class AsErrors(contextlib.ContextDecorator):
    """Raises `Panic` for a panic in a block or a function, so that the callers need not know of panics."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type | None, error: BaseException | None, _: object) -> None:
        if kind is not None and _is_panic(kind):
            raise Panic(f"a library has panicked: {error}") from error


class Repr(reprlib.Repr):
    """Truncates a `repr`, and contains its panics as well as its errors."""

    most_parts = 10_000
    """The limit over all levels. The limits of single levels multiply if containers refer to each other."""

    def repr(self, x: Any) -> str:
        """Return the text of a value. The limit on parts never affects its first `most_parts` characters."""
        counting = copy.copy(self)  # threads share this object
        return counting.repr1(x, self.maxlevel)

    def repr1(self, x: Any, level: int) -> str:
        """Return the text of one part, and count it."""
        self.most_parts -= 1
        return super().repr1(x, level) if self.most_parts >= 0 else self.fillvalue

    def repr_instance(self, x: Any, level: int) -> str:
        """Return the `repr` of an object that is no built-in container."""
        try:
            return super().repr_instance(x, level)
        except or_errors():
            return f"<{type(x).__name__} instance>"
