"""Notices that a job prints numbers in a loop and gets no curve, and says why."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

UNNAMED, UNRELATED = "unnamed", "unrelated"
"""The reasons. They are stored, see `lakeshore.metrics.reports`."""
_FIX: Final = 'Print a counter and a name, as in `print(f"epoch {epoch} loss={loss}")`, or call `run.log`.'
HINTS: Final = {
    UNNAMED: f"There is no plot, because it is unclear what the printed numbers measure. {_FIX}",
    UNRELATED: f"There is no plot, because the printed scores seem to come from different runs. {_FIX}",
}
_LEAST_LINES: Final = 3
_MOST_LINES: Final = 500
"""A job whose first lines show no such loop is not watched further."""
_LONGEST_LINE: Final = 200
_DECIMAL: Final = re.compile(r"(?<![\w.:])\d+\.\d+(?![.\d])")
_NUMBER: Final = re.compile(r"-?\d[\d.e+-]*")
_DATA: Final = re.compile(r"^ |   |^\[\[|^array\(")
"""Matches a row of a printed array or DataFrame."""


class Unplotted:
    """Counts the lines that differ only in their numbers.

    Attributes
    ----------
    reason : str
        A key of `HINTS` once there are enough such lines, and empty until then.
    is_watching : bool
        Whether further lines can still give a reason.
    """

    def __init__(self) -> None:
        self.reason = ""
        self.is_watching = True
        self._n_lines = 0
        self._forms: Counter[str] = Counter()
        self._lines: set[str] = set()

    def take(self, line: str, *, has_scores: bool) -> None:
        """Take a printed line."""
        self._n_lines += 1
        self.is_watching = self._n_lines < _MOST_LINES
        if len(line) > _LONGEST_LINE or not _DECIMAL.search(line) or _DATA.search(line):
            return
        if line in self._lines:
            return
        self._lines.add(line)
        form = _NUMBER.sub("0", line)
        self._forms[form] += 1
        if self._forms[form] >= _LEAST_LINES:
            self.reason = UNRELATED if has_scores else UNNAMED
            self.is_watching = False
