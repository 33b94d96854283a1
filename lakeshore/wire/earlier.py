"""Recognizes the calls that releases up to 0.6.0 have stored. `lakeshore.calls.earlier` reads them."""

from __future__ import annotations

from typing import Any

from lakeshore.wire import Envelope


def project_of(envelope: Envelope) -> dict[str, Any]:
    """Return what such a call gets besides its pickle. The oldest calls of pools have only an import path."""
    match envelope.fn:
        case {"project": dict(project)}:
            return project
        case {"pooled": {"caller": {"machine": machine, "pid": pid, "path": path}}}:
            return {"machine": machine, "submitter": str(pid), "path": path}
    return {}


def needs_reader(envelope: Envelope) -> bool:
    """Return whether a job needs that reader, and so a process of its own.

    Even the plainest project has an import path, without which the function's own imports would fail.
    """
    return bool(project_of(envelope)) or "clients" in envelope.fn or "random_states" in envelope.cfg
