"""The outputs of one panel, and the metadata by which a page recognizes them in a saved notebook."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakValueDictionary

from lakeshore.base.locks import RLock
from lakeshore.base.text import one_line
from lakeshore.notebook.panels.plot_script import PlotScript

MARKER: Final = "lakeshore"
"""The key in an output's metadata. ``protocol.d.ts`` of the JupyterLab extension describes its value."""
_DEFAULTS: Final[dict[str, object]] = {"name": None, "since": -1, "rank": None, "text": False}


@dataclass(frozen=True, slots=True)
class Subject:
    """What a panel shows, as the arguments of `show_jobs`.

    It is saved with the notebook, so it does not name the plane, whose address may contain a secret.
    """

    ids: tuple[str, ...]
    name: str | None = None
    since: int = -1
    rank: str | None = None
    text: bool = False

    def written(self) -> dict[str, Any]:
        """Return the fields for the metadata. A list of ids would take one line of the file for each job."""
        name = self.name and one_line(self.name, 80)  # the file gets no more of it than the panel shows
        options = {"name": name, "since": self.since, "rank": self.rank, "text": self.text}
        given = {key: value for key, value in options.items() if value != _DEFAULTS[key]}
        return {"jobs": " ".join(self.ids), **given}

    @classmethod
    def read(cls, fields: object) -> Subject | None:
        """Return the subject in the metadata of a notebook, or None if it is malformed."""
        if not isinstance(fields, dict):
            return None
        match _DEFAULTS | fields:
            case {
                "jobs": str(jobs),
                "name": str() | None as name,
                "since": int(since),
                "rank": "last" | "best" | None as rank,
                "text": bool(text),
            } if jobs.split() and since >= -1:
                return cls(tuple(jobs.split()), name, since, rank, text)
        return None


class PanelOutputs:
    """The latest content of each output of a panel, for a page that has missed some updates.

    Parameters
    ----------
    key : str, optional
        The key of the saved panel that this one renews.
    request : dict, optional
        The header of the message in which a page has asked for that.

    Attributes
    ----------
    subject : Subject
        What the panel shows.
    is_held_back : bool
        Whether the outputs are only recorded. A page gets the first outputs of a renewed panel all at once.
    lock : RLock
        Held while an output is recorded and sent, so that pages get the versions in their order.
    """

    def __init__(
        self, subject: Subject, key: str | None = None, request: dict[str, Any] | None = None
    ) -> None:
        self.key = key or uuid.uuid4().hex[:16]
        self.request = request
        self.is_held_back = request is not None
        self.lock = RLock()
        self.subject = subject
        self._latest: dict[str, dict[str, Any]] = {}
        """By display id, in the order in which they were first shown."""

    def record(self, display_id: str, bundle: dict[str, Any], metadata: dict[str, Any]) -> dict[str, Any]:
        """Remember the content of an output, and return its metadata with the marker.

        The marker of an output never changes, because VS Code may then lose the cell's other outputs.
        """
        if display_id in self._latest:
            marker = self._latest[display_id]["metadata"][MARKER]
        elif self._latest:
            marker = {"panel": self.key, "output": len(self._latest)}
        else:
            marker = {"panel": self.key, "output": 0, "subject": self.subject.written()}
            _KNOWN[self.key] = self
        marked = {**metadata, MARKER: marker}
        self._latest[display_id] = {"data": bundle, "metadata": marked}
        return marked

    @contextmanager
    def current(self) -> Iterator[list[dict[str, Any]]]:
        """Yield all outputs, which do not change during the block. Later changes are no longer held back."""
        with self.lock:
            self.is_held_back = False
            yield [each | {"data": PlotScript().added(each["data"])} for each in self._latest.values()]

    def forget(self) -> None:
        """Let the next request for this panel open a new one."""
        if _KNOWN.get(self.key) is self:
            del _KNOWN[self.key]


_KNOWN: WeakValueDictionary[str, PanelOutputs] = WeakValueDictionary()
"""The outputs live as long as their panel is updated, or its widget is open."""


def known_outputs(key: str) -> PanelOutputs | None:
    """Return the outputs of one of this kernel's panels."""
    return _KNOWN.get(key)
