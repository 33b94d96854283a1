"""Recognize, by their command lines, the processes that are not treated as the user's programs.

The questions have different answers. For example, Spark's server outlives a failed job, because later jobs
use it too. But its data is lost with a kernel, so a save must name it.
"""

from __future__ import annotations

import re
from typing import Final

from lakeshore.base.integrations import registry

_OWN: Final = (
    r"\blakeshore\.(agent|daemon|kernel)\b",  # also a fork of a kernel
    r"IFS= read -r line && eval",  # the shell of `lakeshore.planes.ssh.command`
)
_PART_OF_WORKER: Final = r"\blakeshore\.worker\b"
_SERVICES: Final = (
    *_OWN,
    r"\blakeshore(\.planes\.ssh|(\.cli)? (worker start|serve))\b",
    r"^ssh: .*\[mux\]|\bssh .*-W ",  # the masters of ssh, and their jumps
    # A library starts these only once for a process, and they exit with it.
    r"_shm_manager\b|\bwandb-core\b|\bpyspark-shell\b|\bdebugpy[./]adapter\b",
)
_UNMARKED: Final = (*_SERVICES, _PART_OF_WORKER, r"\.(forkserver|resource_tracker) import main")
_ON_DEMAND: Final = (
    *_OWN,
    _PART_OF_WORKER,
    r"\blakeshore-ssh\b|\bdebugpy\b",
    r"\bmultiprocessing\.(forkserver|resource_tracker|spawn)\b",  # `Activity` reports the user's own pools
)


def is_service(command: str) -> bool:
    """Return whether a process serves others too, and so never belongs to the attempt that starts it."""
    return _matches(command, *_SERVICES)


def is_unmarked(command: str) -> bool:
    """Return whether a process gets no mark of an attempt: it is a service, or lasts as long as this one."""
    return _matches(command, *_UNMARKED)


def is_library_helper(command: str) -> bool:
    """Return whether a library that this process has imported keeps a process for its next call."""
    return _matches(command, *(registry.facts_of(package).helper_programs for package in registry.imported()))


def starts_on_demand(command: str) -> bool:
    """Return whether a process is started again when it is needed, so that a restored kernel has it too."""
    return _matches(command, *_ON_DEMAND) or is_library_helper(command)


def ignores_sigterm(command: str) -> bool:
    """Return whether a process is a tracker of multiprocessing or joblib, which outlives their pools."""
    return "resource_tracker import main" in command


def may_ignore_sigterm(command: str) -> bool:
    """Like `ignores_sigterm`, but true in case of doubt, for a caller that would wait for the exit."""
    return "resource_tracker" in command


def _matches(command: str, *patterns: str) -> bool:
    return any(re.search(pattern, command) for pattern in patterns)
