"""Open new panels for those that a notebook has saved in an earlier kernel.

The notebook may come from anybody, so it only supplies job ids. They are looked up in the planes that the
user has chosen in this kernel.
"""

from __future__ import annotations

import contextlib
import contextvars
import logging
import threading
from collections.abc import Callable
from typing import Any

from lakeshore import settings
from lakeshore.base.locks import Lock
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.panels import busy_kernel
from lakeshore.notebook.panels.busy_kernel import PAGES, Wanted
from lakeshore.notebook.panels.displays import PanelOutputs, known_outputs
from lakeshore.notebook.planes import impatient, named_planes
from lakeshore.planes import default
from lakeshore.planes.base import BasePlane
from lakeshore.planes.contract import Plane

log = logging.getLogger(__name__)


class Renewal:
    """Renews the panels of one kernel. It works in other threads, since a plane may be slow to answer."""

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._lock = Lock()
        self._missing: dict[str, list[Plane]] = {}
        """The jobs that were not found, each with the planes that are known to lack it."""
        self._is_look_waiting = False
        self._configured: dict[tuple[object, ...], Plane] = {}

    def renew(self, wanted: list[Wanted]) -> None:
        """Start to renew panels."""
        self._start(lambda: self._renew(wanted))

    def after_cell(self, _result: object = None) -> None:
        """Look for the missing jobs again, since the cell may have opened their plane."""
        if (self._missing or self._lock.locked()) and not self._is_look_waiting:
            self._is_look_waiting = True
            self._start(self._look_again)

    def _start(self, work: Callable[[], None]) -> None:
        def run() -> None:
            with self._lock:
                try:
                    work()
                except Exception:  # a traceback would appear below an unrelated cell
                    log.debug("could not renew the saved panels", exc_info=True)

        name = "lakeshore-renewal"
        threading.Thread(target=contextvars.Context().run, args=(run,), name=name, daemon=True).start()

    def _renew(self, wanted: list[Wanted]) -> None:
        planes = self._planes()
        for key, subject, request in wanted:
            outputs = known_outputs(key)  # another page may have asked first
            if outputs is None:
                outputs = self._open(PanelOutputs(subject, key, request), planes)
            if outputs is not None:
                PAGES.send_panel(outputs, request)

    def _open(self, outputs: PanelOutputs, planes: list[Plane]) -> PanelOutputs | None:
        plane = self._find(outputs.subject.ids[0], planes)
        if plane is None or PAGES.renew != self.renew:  # the extension may have been unloaded
            return None
        from lakeshore.notebook.panels.live_panel import renew_panel  # `%load_ext` does not need it

        try:
            renew_panel(plane, outputs)
        except Exception:  # such as for a sweep with a deleted job, whose saved row must not be lost
            log.debug("could not renew the panel of %s", outputs.subject.ids[0], exc_info=True)
            outputs.forget()
            return None
        return outputs

    def _look_again(self) -> None:
        self._is_look_waiting = False
        planes = self._planes()
        found = [id for id in list(self._missing) if self._find(id, planes) is not None]
        if found:
            PAGES.invite()  # only a page knows whether it still shows those panels

    def _find(self, id: str, planes: list[Plane]) -> Plane | None:
        """Return the plane that has a job. A plane that does not answer is removed from `planes`."""
        lacking = self._missing.setdefault(id, [])
        for plane in [each for each in planes if each not in lacking]:
            try:
                row = impatient(plane).get(id)
            except ValueError:  # the name of a topic, which another plane may use for something else
                row = None
            except LakeshoreError:
                planes.remove(plane)
                continue
            if row is not None:
                del self._missing[id]
                return plane
            lacking.append(plane)
        return None

    def _planes(self) -> list[Plane]:
        """Return the default plane, those of ``--plane``, and those in the notebook's variables."""
        planes = [default.chosen_plane(), *named_planes(), *_in_variables(self._shell)]
        if planes[0] is None and not default.is_overridden():
            with contextlib.suppress(LakeshoreError, ValueError):  # the next command reports it
                planes[0] = self._configured_plane()
        return list({id(plane): plane for plane in planes if plane is not None}.values())

    def _configured_plane(self) -> Plane | None:
        """Return the plane of the environment, unless that would create a store or log in to a host.

        It does not become the default plane, because a later cell may still change the environment.
        """
        environment = settings.read()
        if default.is_ssh(environment.url or "") or not (environment.url or environment.database.exists()):
            return None
        place = (environment.url, environment.database, environment.namespace, environment.token)
        if place not in self._configured:
            self._configured[place] = default.open_plane(environment)
        return self._configured[place]


def _in_variables(shell: Any) -> list[Plane]:
    """Return the planes of the notebook's queues. Reading that of a host could connect to it again."""
    from lakeshore.queues.aio import Queue  # `%load_ext` does not need them
    from lakeshore.queues.sync import SyncQueue

    planes: list[Plane] = []
    for value in list(shell.user_ns.values()):
        if issubclass(type(value), BasePlane):  # `isinstance` could run the code of a proxy
            planes.append(value)
        elif issubclass(type(value), (SyncQueue, Queue)):
            planes.append(value.plane)
    return [plane for plane in planes if default.agent_url(plane) is None]


_renewal: Renewal | None = None


def start(shell: Any) -> None:
    """Renew the panels that pages ask for, and tell the open pages to ask."""
    global _renewal
    kernel = getattr(shell, "kernel", None)
    if not PAGES.serve(kernel):
        return
    _renewal = Renewal(shell)
    PAGES.renew = _renewal.renew
    shell.events.register("post_run_cell", _renewal.after_cell)
    busy_kernel.listen(kernel)
    PAGES.invite()


def stop(shell: Any) -> None:
    """Undo `start`."""
    global _renewal
    if _renewal is not None:
        with contextlib.suppress(ValueError):
            shell.events.unregister("post_run_cell", _renewal.after_cell)
    _renewal = PAGES.renew = None
