"""Decide when a running job's stack is written. See `lakeshore.metrics.stacks` for the format.

The stack is sampled twice a second. A change waits for the job's next measurement of its resource use, which
is written anyway. Only a job that has stayed in a new place for two samples gets a status of its own, up to
`MOST_OWN` times.
"""

from __future__ import annotations

import contextlib
import logging
import re
import time
from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from lakeshore import wire
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.text import encodable
from lakeshore.functions.source import shown_file
from lakeshore.metrics.stacks import MOST_PLACES, UNKNOWN, Condition, Place, Section, Stack
from lakeshore.wire.envelope import stored_envelope
from lakeshore.worker.reporting.stack_probes import LONGEST_TEXT, MOST_THREADS, Probe, Sample, is_users

if TYPE_CHECKING:
    from lakeshore.worker.heartbeat import RunningJob

MOST_OWN: Final = 1000
_ANSWER_SECONDS: Final = 0.05
_LONGEST_NAME: Final = 100
_LONGEST_LABEL: Final = 40
_STATUS_BYTES: Final = 3500
"""A larger status has no room for a stack, since readers of many jobs skip frames above 4,096 bytes."""
_SENT_FILE: Final = re.compile(r"^lakeshore \S+ ")
"""Precedes the file of a function that was pickled by value."""
_LITERAL: Final = re.compile(r"""(["'])((?:(?!\1).)*)\1?""")
_NAME_BEFORE: Final = re.compile(r"(\w*)\W*$")

_log = logging.getLogger("lakeshore.worker")


class StackReports:
    """The stacks of one attempt.

    Parameters
    ----------
    probes : sequence of Probe
        One for each rank.
    call_at : callable
        The flusher's `at`.
    write_status : callable
        Asks the job's journals for a status.
    """

    def __init__(
        self,
        job: RunningJob,
        probes: Sequence[Probe],
        call_at: Callable[[StackReports, float], None],
        write_status: Callable[[], None],
    ) -> None:
        self._job = job
        self._probes = probes
        self._call_at = call_at
        self._write_status: Callable[[], None] | None = write_status
        self._has_asked = False
        self._stack: Stack | None = None
        self._written: Stack | None = None
        self._announced: Stack | None = None  # the latest one that got a status of its own
        self._numbers: dict[tuple[str, int, str], int] = {}
        self._n_written = 0  # of these numbers
        self._n_own = 0
        self._usage: object = None  # in the latest status

    def begin_round(self) -> None:
        """Take a sample soon. The heartbeat calls this."""
        self._call_at(self, time.monotonic())

    def close(self) -> None:
        """Stop sampling, because the process may go on to another job."""
        self._write_status = None

    def flush_due(self) -> None:
        """Ask the job's processes, or read their answers. The flusher calls this."""
        if self._write_status is None:
            return
        try:
            self._has_asked = not self._has_asked
            if self._has_asked:
                for probe in self._probes:
                    probe.ask()
                self._call_at(self, time.monotonic() + _ANSWER_SECONDS)
            else:
                self._take([probe.read() for probe in self._probes])
        except Exception:  # noqa: BLE001 - sampling must never fail a job
            self.close()
            _log.exception("could not read the stack of job %s", self._job.claimed.id)

    def _take(self, samples: list[Sample | None]) -> None:
        known = {rank: sample for rank, sample in enumerate(samples) if sample is not None}
        write_status = self._write_status
        if not known or write_status is None:
            return
        condition = Condition(max(sample.condition for sample in known.values()))
        sections = tuple(known[0].sections) if len(samples) == 1 else _of_ranks(known)
        before = self._stack
        if before is None or (before.condition, before.sections) != (condition, sections):
            self._stack = Stack(int(time.monotonic() - self._job.started_at), condition, sections)
        elif before is not self._written and before is not self._announced and self._n_own < MOST_OWN:
            self._announced = before
            self._n_own += 1
            write_status()

    def add_to(self, reports: list[dict[str, Any]]) -> Callable[[], None] | None:
        """Add a stack that has changed to the values of a commit. Call the result if that commit succeeds."""
        stack = self._stack
        status = reports[-1]
        is_measured = status.get("usage") != self._usage
        self._usage = status.get("usage")
        if stack is None or stack is self._written:
            return None
        if not (is_measured or stack is self._announced or self._written is None):
            return None  # a job may report its progress ten times a second
        # The lines of a commit that failed are described again.
        self._numbers = dict(islice(self._numbers.items(), self._n_written))
        places: list[list[Any]] = []
        sections = [
            [each.label, [self._number_of(place, places) for place in each.places]] for each in stack.sections
        ]
        entry = [stack.seconds, int(stack.condition), sections]
        if places or len(wire.pack(status)) > _STATUS_BYTES:
            common: dict[str, Any] = {
                key: status[key] for key in ("done", "total", "note", "left") if key in status
            }
            reports.insert(-1, {"places": places, "stack": entry, **common})
        else:
            reports[-1] = {**status, "stack": entry}

        def confirm() -> None:
            self._written = stack
            self._n_written = len(self._numbers)

        return confirm

    def _number_of(self, place: Place, new: list[list[Any]]) -> int:
        key = (place.file, place.line, place.function)
        if key not in self._numbers:
            most = MOST_PLACES if is_users(place) else MOST_PLACES * 3 // 4
            if place == UNKNOWN or len(self._numbers) >= most:
                return -1
            self._numbers[key] = len(self._numbers)
            file = encodable(_SENT_FILE.sub("", shown_file(place.file))[-_LONGEST_NAME:])
            text = encodable(_without_credentials(place.text or self._text_of(place))[:LONGEST_TEXT])
            new.append(
                [self._numbers[key], file, place.line, encodable(place.function[:_LONGEST_NAME]), text]
            )
        return self._numbers[key]

    def _text_of(self, place: Place) -> str:
        if place.file in self._sent_lines:
            return self._sent_lines[place.file].get(place.line, "").strip()
        path = Path(place.file)
        with contextlib.suppress(OSError, ValueError):
            if path.is_absolute() and path.is_file():
                with path.open(encoding="utf-8", errors="replace") as lines:  # `linecache` is the user's
                    return next(islice(lines, place.line - 1, None), "").strip()
        return ""

    @cached_property
    def _sent_lines(self) -> dict[str, dict[int, str]]:
        """The source that came with the job, by file and line. A process that holds the GIL sends none."""
        envelope = stored_envelope(self._job.claimed.envelope)
        if envelope is None:
            return {}
        lines: dict[str, dict[int, str]] = {}
        with contextlib.suppress(TypeError, ValueError, AttributeError):  # any client can write an envelope
            for file, first, text in envelope.fn.get("sources", ()):
                lines.setdefault(file, {}).update(enumerate(text.split("\n"), first))
        return lines


def _without_credentials(line: str) -> str:
    """Mask the string literals in a line of code that may be credentials."""

    def masked(literal: re.Match[str]) -> str:
        name = _NAME_BEFORE.search(line[: literal.start()])
        is_secret = is_possible_credential(name[1] if name else "", literal[2])
        return f"{literal[1]}***{literal[1]}" if is_secret else literal[0]

    line = line[: 2 * LONGEST_TEXT]
    return _LITERAL.sub(masked, line)


def _of_ranks(samples: dict[int, Sample]) -> tuple[Section, ...]:
    """Return one section for each group of ranks whose main threads are in the same place."""
    groups: dict[tuple[Place, ...], list[str]] = {}
    for rank, sample in samples.items():
        if sample.sections:
            groups.setdefault(sample.sections[0].places, []).append(str(rank))
    sections = []
    for places, ranks in islice(groups.items(), MOST_THREADS):
        label = f"rank{'s' if len(ranks) > 1 else ''} {', '.join(ranks)}"
        if len(label) > _LONGEST_LABEL:
            label = f"rank {ranks[0]} and {len(ranks) - 1} others"
        sections.append(Section(label, places))
    return tuple(sections)
