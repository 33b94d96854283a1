"""Run the generator of a call that resumes, and store each of its values once."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore.cells.resume.snapshots import Snapshot, StreamEnd
from lakeshore.functions.body import closing_on_error, run_generator
from lakeshore.functions.yields import Yields
from lakeshore.tracking import accesses
from lakeshore.worker.reporting.checkpoints import Saved
from lakeshore.worker.running.results import Results

RESULT: Final = "_lakeshore_result"
"""The variable with the function's result, which may be a generator that is still running."""
YIELDED: Final = "_lakeshore_yielded"
"""The variable with the `Yielded`."""


@dataclass(slots=True)
class Yielded:
    """What the function has yielded. Snapshots contain the name of this class."""

    n_values: int = 0
    keys: Yields = field(default_factory=Yields)


class Stream:
    """The values of one attempt.

    The store keeps the values up to the latest commit of a snapshot. The function may continue from an
    earlier point, if the commit only added a training's progress, or if the snapshot cannot be used. It then
    yields some values again, which are not stored.
    """

    def __init__(self, namespace: dict[str, Any], results: Results, earlier: Snapshot | None) -> None:
        self._namespace = namespace
        self._results = results
        self._n_stored = 0
        if earlier is not None:
            self._n_stored = earlier["stream"]["n_values"]
            results.continue_from(Saved(earlier["stream"]["n_frames"], value=None))
        namespace[YIELDED] = Yielded()

    @property
    def end(self) -> StreamEnd:
        """Where the stored stream ends."""
        return StreamEnd(n_values=self._n_stored, n_frames=self._results.frames)

    @property
    def yielded(self) -> Yielded:
        """What the function has yielded in this attempt, and before the snapshot that it continues."""
        yielded: Yielded = self._namespace[YIELDED]
        return yielded

    def consume(self, generator: Generator[Any, Any, Any]) -> Any:
        """Run a generator that has save points of its own, and return its result."""
        return run_generator(generator, self._emit, self.yielded.keys)

    def advance(self) -> bool:
        """Run any other generator up to its next value. Return False once the result is no generator."""
        generator = self._namespace[RESULT]
        if not isinstance(generator, Generator):
            return False
        with closing_on_error(generator):
            try:
                value = next(generator)
            except StopIteration as stop:
                self._namespace[RESULT] = stop.value
                return self.advance()
            self.yielded.keys.add(value)
            self._emit(value)
        return True

    def _emit(self, value: Any) -> None:
        yielded = self.yielded
        yielded.n_values += 1
        if yielded.n_values <= self._n_stored:
            return
        with accesses.unobserved():  # the files of the store are not the function's
            self._results.emit(value)
        self._n_stored = yielded.n_values
