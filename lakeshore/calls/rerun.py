"""Submit stored jobs again as new ones, with their envelopes, records and environments."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from dataclasses import replace

from lakeshore import wire
from lakeshore.base.text import some
from lakeshore.calls.environment import private_file as new_private_file
from lakeshore.cells.clients import credentials
from lakeshore.cells.request import cell_of
from lakeshore.cells.settings import call_variables, environment, of_notebook
from lakeshore.cells.settings.environment import Changes
from lakeshore.errors import DispatchError, NotSupported, UnpackError
from lakeshore.functions import submitter
from lakeshore.ids import new_id
from lakeshore.operations import records
from lakeshore.operations.members import Members
from lakeshore.operations.status import needs_of
from lakeshore.operations.summary import shown_tags
from lakeshore.planes.base import capabilities, existing_row
from lakeshore.planes.contract import JobRow, Plane, Submission
from lakeshore.planes.hosted import host_of
from lakeshore.planes.owners import SHARED, WITHHELD, user_of
from lakeshore.planes.place import is_this_machine
from lakeshore.planes.space import KEEP_TAG
from lakeshore.wire.envelope import NewerFormat
from lakeshore.wire.parcel_calls import parcel_of


def rerun(plane: Plane, ids: list[str]) -> list[str]:
    """Repeat some jobs of one queue in one transaction, and return the new ids. Several form a sweep."""
    rows = [existing_row(plane, id, "rerun") for id in ids]
    if len({row["queue"] for row in rows}) > 1:
        raise NotSupported(
            "rerun: these jobs are in different queues. Repeat those of each queue separately."
        )
    host_of(plane).prepare()
    with records.Recording(plane) as recording:
        checked: set[str] = set()
        jobs = [_Job(plane, row, checked) for row in rows]
        members = Members.new([job.envelope.name if job.envelope else "" for job in jobs], None, [])
        try:
            items = [
                job.repeated(id, members, recording) for job, id in zip(jobs, members.ids(), strict=True)
            ]
            return plane.submit_many(rows[0]["queue"], items)
        except DispatchError:
            for id in members.ids():
                environment.discard(id)
            raise


class _Job:
    """A job that can be repeated. `checked` has the records that are known to be complete."""

    def __init__(self, plane: Plane, row: JobRow, checked: set[str]) -> None:
        self._plane, self._row = plane, row
        self._data = plane.envelope(row["id"]) or b""
        self._is_local = capabilities(plane).path is not None
        self.envelope: wire.Envelope | None = None
        try:
            self.envelope = wire.Envelope.from_bytes(self._data)
        except NewerFormat:
            raise
        except UnpackError:
            return  # a plain payload
        cfg = self.envelope.cfg
        if row.get("owner") not in (None, user_of(plane)) or WITHHELD in self.envelope.fn:
            raise self._refusal(f"it belongs to {row.get('owner', 'another user')}. Ask them to repeat it")
        if cfg.get("holder", {}).get("is_required"):
            raise self._refusal("it used variables that only its worker's process had. Run its cell again")
        # On a host, a job has its own copies.
        if "record" in cfg and host_of(plane).placement() is None and cfg["record"]["file"] not in checked:
            records.contents_of(row["id"], cfg["record"])
            checked.add(cfg["record"]["file"])

    def _refusal(self, reason: str) -> DispatchError:
        return DispatchError(f"cannot repeat job {self._row['id']}, because {reason}.")

    def repeated(self, id: str, members: Members, recording: records.Recording) -> Submission:
        """Return the submission of the new job."""
        row, data = self._row, self._data
        needs = needs_of(self._plane, row["id"])
        results = [*wire.results_in(data)]
        if self.envelope is not None:
            if "process" in self.envelope.cfg:
                results += wire.unpack(self.envelope.kwargs).get("results", {}).values()
            data = self._changed(self.envelope, id, members, recording).to_bytes()
        if gone := [each for each in results if self._plane.get(each) is None]:
            raise self._refusal(f"it needs the result of {some(gone)}, which was deleted")
        return Submission(
            envelope=data,
            id=id,
            priority=row["priority"],
            after=tuple(each.id for each in needs if each.state and not each.any_ending),
            after_any=tuple(each.id for each in needs if each.state and each.any_ending),
            tags=tuple(
                tag for tag in shown_tags(row.get("tags")) if tag not in (KEEP_TAG, SHARED, "unfetched")
            ),
        )

    def _changed(
        self, old: wire.Envelope, id: str, members: Members, recording: records.Recording
    ) -> wire.Envelope:
        fn, cfg = old.fn, old.cfg
        cfg.pop("sweep", None)
        cfg.pop("call", None)  # so that `--failed` does not take it for the cell's previous sweep
        if members.size > 1:
            cfg["sweep"] = members.cfg()
        if (record := cfg.get("record")) is not None:
            record.setdefault("as_of", [record["at"], old.id])
            record["at"] = time.time()
            record.setdefault("ended_at", self._row["finished_at"] or record["at"])
            recording.share(id, record)
        if "cell" in cfg.get("origin", {}):
            cfg["origin"]["variables"] = ""  # those still mean the original
        if (parcel := parcel_of(fn)) is not None:
            parcel.setdefault("repeats", old.id)
            sent = parcel.get("environment")
            # The file is deleted once its notebook has ended and no job needs it.
            if sent and sent["file"] and not any(environment.read(sent["file"]).values()):
                private = self._present(call_variables.unpacked(sent["variables"]).withheld)
                everything = environment.with_earlier(self._variables(), of_notebook.SET_BY_THE_KERNEL)
                sent["file"] = new_private_file(self._plane, private, everything)
            if "kernel" in fn and (kernel := submitter.kernel()):
                fn["kernel"] = kernel  # its own worker then gives the job the whole environment
        if (cell := cell_of(old)) is not None:
            # Like a whole cell of `submit`, it gets its own process, and `load` gives its variables.
            cfg.pop("holder", None)
            cfg.update({"process": new_id(), "background": True})
            if is_this_machine(cell["machine"]):
                # Its own file, with the keys of its clients, was deleted when it ended.
                keys = {
                    credentials.HANDED_OVER + digest: text
                    for digest, text in credentials.memory.texts.items()
                }
                whole = environment.with_earlier(self._variables()) if self._is_local else None
                environment.hand_over(id, self._present(cell["private"]) | keys, whole)
        return replace(old, id=id, key=None, parent=None)

    def _variables(self) -> dict[str, str]:
        manifest = records.manifest_of(self.envelope and self.envelope.cfg.get("record"))
        return {} if manifest is None else manifest["variables"]

    def _present(self, names: Iterable[str]) -> Changes:
        """Return the present values of variables that are never stored. Another machine has its own."""
        if self._is_local and (missing := [name for name in names if name not in os.environ]):
            raise self._refusal(
                f"credentials are not stored. Set the environment variable {some(missing)} first"
            )
        return {name: os.environ[name] for name in names if name in os.environ}
