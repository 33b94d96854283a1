"""Recognize a training call that a later attempt makes again."""

from __future__ import annotations

import contextlib
import functools
from typing import Any, Final

from lakeshore.cells import arrays
from lakeshore.cells.pickling.picklers import digest_of
from lakeshore.cells.resume.frameworks.training import Training

_SAMPLE: Final = 16
"""How many numbers of each weight are compared. Reading a whole model would delay every short training."""


class Fingerprint:
    """The identity of a call that is about to start.

    Parameters
    ----------
    is_needed : bool
        Whether the call can only be saved as a checkpoint. If not, its data is not read until that happens.
    """

    def __init__(
        self, training: Training, number: int, namespace: dict[str, Any], *, is_needed: bool
    ) -> None:
        self._namespace = namespace
        self._training = training
        self._number = number
        self._weights: list[Any] | None = None
        with contextlib.suppress(Exception):  # a weight may be of any class, and may have no data yet
            self._weights = [_sample_of(weight) for weight in training.weights()]
        if is_needed:
            self.value  # noqa: B018 - before the training changes its inputs

    @functools.cached_property
    def value(self) -> bytes | None:
        """A digest of the call's number, initial weights, data and arguments, or None if they are unknown."""
        if self._weights is None:
            return None
        try:
            inputs = self._training.inputs()
        except Exception:  # noqa: BLE001 - the objects are the user's, and may raise anything
            return None
        return digest_of((self._number, self._weights, inputs), self._namespace)


def _sample_of(weight: Any) -> Any:
    if not arrays.is_tensor(weight) and not arrays.is_array(weight):  # the extra state of a module
        return None
    numbers = weight.reshape(-1)
    stride = len(numbers) // _SAMPLE | 1
    return tuple(weight.shape), numbers[::stride].tolist()
