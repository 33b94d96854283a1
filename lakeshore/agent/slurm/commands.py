"""Call sbatch, squeue, scancel and scontrol. See https://slurm.schedmd.com/man_index.html."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shutil
import subprocess
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.base.text import one_line
from lakeshore.errors import DispatchError

_PATIENCE_SECONDS: Final = 120.0
_ENDED: Final = frozenset(
    [
        "BOOT_FAIL",
        "CANCELLED",
        "COMPLETED",
        "DEADLINE",
        "FAILED",
        "NODE_FAIL",
        "OUT_OF_MEMORY",
        "PREEMPTED",
        "REVOKED",
        "TIMEOUT",
    ]
)
"""The final states: https://slurm.schedmd.com/job_state_codes.html. A job is REVOKED once another cluster of
its federation has started it."""
_SUSPENDED: Final = frozenset(["STOPPED", "SUSPENDED"])
_NOT_INHERITED: Final = re.compile(
    r"SLURM(?!_CONF)\w*"  # they describe the allocation in which this process may be running
    r"|(CUDA|ROCR|HIP)_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL|TMPDIR"
    r"|(SQUEUE|SCANCEL)_\w+"  # filters, which would make a running job look as if it had ended
    r"|SBATCH_(WAIT|ARRAY_INX|CLUSTERS)"
)
_MARK: Final = b"lakeshore: the variables start here\0"
LIMIT_IS_NEAR: Final = "the time limit is near"
LAST_CALL: Final = "the time limit is about to be reached"
"""What an allocation logs when it drains, and when a kernel's programs should write their checkpoints."""
_REASONS: Final = {
    r"[Ee]xceeded \w* ?memory limit|ended as OUT_OF_MEMORY": None,  # the work itself is the cause
    r"DUE TO PREEMPTION|ended as PREEMPTED": "was preempted",
    r"DUE TO NODE FAILURE|ended as NODE_FAIL": "lost its node to a node failure",
    r"JOB .* CANCELLED AT \S+ (DUE to SIGNAL.*)?\*\*\*|ended as CANCELLED": "was cancelled with scancel",
    rf"DUE TO TIME LIMIT|ended as TIMEOUT|{LIMIT_IS_NEAR}|{LAST_CALL}": "reached its time limit",
}
"""The first pattern that matches counts. slurmstepd writes its line before it signals the processes."""


class SlurmFailed(DispatchError):
    """A SLURM command failed. The message is its output."""


@dataclass(frozen=True, slots=True)
class SlurmJob:
    """A line of squeue's output.

    Attributes
    ----------
    reason : str
        Why the job is pending: https://slurm.schedmd.com/job_reason_codes.html.
    limit : float or None
        The time limit in seconds, or None if there is none.
    ends_at : float or None
        The `time.monotonic` time at which a running job reaches its limit.
    starts_at : float or None
        The Unix time at which SLURM expects a pending job to start.
    """

    state: str
    reason: str
    limit: float | None
    ends_at: float | None
    starts_at: float | None

    @property
    def has_ended(self) -> bool:
        """Whether the job is in a final state."""
        return self.state in _ENDED

    @property
    def is_suspended(self) -> bool:
        """Whether the job's processes are stopped, and will continue later."""
        return self.state in _SUSPENDED


_login: Mapping[str, str] = os.environ


def use_login(variables: Mapping[str, str]) -> None:
    """Run SLURM's programs with the environment of a newer login. sbatch passes it on to the allocations."""
    global _login
    _login = variables
    _variables.cache_clear()


@functools.cache
def _variables() -> Mapping[str, str]:
    return _variables_of(_login)


def _variables_of(login: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment for SLURM's programs. Many sites add them to the PATH only in login shells."""
    variables = dict(login)
    if shutil.which("sbatch", path=variables.get("PATH")) is None:
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            output = subprocess.run(  # noqa: S603 - a fixed command
                ["/bin/bash", "-lc", rf"printf '{_MARK[:-1].decode()}\0'; env -0"],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                env=variables,
                timeout=_PATIENCE_SECONDS,
                check=False,
            ).stdout
            items = (os.fsdecode(item).partition("=") for item in output.partition(_MARK)[2].split(b"\0"))
            variables |= {name: value for name, found, value in items if found}
    return {name: value for name, value in variables.items() if not _NOT_INHERITED.fullmatch(name)}


def is_installed() -> bool:
    """Return whether this machine has sbatch."""
    return shutil.which("sbatch", path=_variables().get("PATH")) is not None


def _run(*command: str, script: str = "", variables: Mapping[str, str] | None = None) -> str:
    try:
        done = subprocess.run(  # noqa: S603 - SLURM's programs, without a shell
            command,
            input=script,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            env=variables or _variables(),
            timeout=_PATIENCE_SECONDS,
            check=False,
        )
    except OSError as error:
        raise SlurmFailed(f"cannot run {command[0]}: {error.strerror}") from None
    except subprocess.TimeoutExpired:
        raise SlurmFailed(f"{command[0]} did not respond within {_PATIENCE_SECONDS:.0f} s") from None
    if done.returncode:
        output = "; ".join(filter(None, map(str.strip, done.stderr.splitlines())))
        raise SlurmFailed(one_line(output, 1000) or f"{command[0]} exited with status {done.returncode}")
    return done.stdout


def submit(options: Sequence[str], script: str, login: Mapping[str, str] | None = None) -> str:
    """Submit a batch script, and return the job's id. `login` replaces that of `use_login`."""
    output = _run("sbatch", *options, "--parsable", script=script, variables=login and _variables_of(login))
    found = re.findall(r"^(\d+)(?:;.*)?$", output, re.MULTILINE)  # a site's wrapper may print more
    if not found:
        raise SlurmFailed(f"expected sbatch to print a job id, got {one_line(output, 200)!r}")
    return str(found[-1])


def check(options: Sequence[str], script: str) -> None:
    """Raise `SlurmFailed` if SLURM would reject a batch script."""
    _run("sbatch", *options, "--test-only", script=script)


def cancel(ids: Collection[str]) -> None:
    """Cancel jobs."""
    if ids:
        _run("scancel", "--quiet", *ids)


def cancel_pending(ids: Collection[str]) -> None:
    """Cancel those of the jobs that have not started."""
    if ids:
        _run("scancel", "--quiet", "--state=PENDING", *ids)


def own_jobs() -> dict[str, SlurmJob]:
    """Return this user's jobs by their ids. SLURM forgets a job a few minutes after it has ended."""
    now, jobs = time.monotonic(), {}
    flags = ["--noheader", "--all", "--states=all", f"--user={os.getuid()}", "--format=%A|%T|%l|%L|%S|%r"]
    for line in _run("squeue", *flags, variables={**_variables(), "SLURM_TIME_FORMAT": "%s"}).splitlines():
        if len(fields := line.strip().split("|", 5)) == 6:
            id, state, limit, left, start, reason = fields
            seconds = seconds_in(left) if state == "RUNNING" else None
            ends_at = None if seconds is None else now + seconds
            starts_at = float(start) if start.isdecimal() else None
            jobs[id] = SlurmJob(state, reason, seconds_in(limit), ends_at, starts_at)
    return jobs


def seconds_in(text: str) -> float | None:
    """Parse squeue's ``[[DAYS-]HOURS:]MINUTES:SECONDS``. Return None for a word such as UNLIMITED."""
    match = re.fullmatch(r"(?:(?:(\d+)-)?(\d+):)?(\d+):(\d+)", text)
    if match is None:
        return None
    days, hours, minutes, seconds = map(int, match.groups("0"))
    return float(((days * 24 + hours) * 60 + minutes) * 60 + seconds)


def own_allocation() -> str | None:
    """Return ``CLUSTER/ID`` of the job in which this process runs, or None.

    salloc also sets SLURM_JOB_ID in a shell on the login node, whose processes outlive the job. Only a
    compute node sets SLURMD_NODENAME.
    """
    cluster, id = os.environ.get("SLURM_CLUSTER_NAME"), os.environ.get("SLURM_JOB_ID")
    return f"{cluster}/{id}" if cluster and id and "SLURMD_NODENAME" in os.environ else None


def confirms_end(allocation: str) -> bool:
    """Return True if SLURM says that an `own_allocation` has ended, and False if that is unknown."""
    cluster, _, id = allocation.rpartition("/")
    with contextlib.suppress(SlurmFailed):
        # Two clusters may share a home directory, and neither knows the other's jobs.
        if re.search(
            rf"^ClusterName\s*= {re.escape(cluster)}$", _run("scontrol", "show", "config"), re.MULTILINE
        ):
            job = own_jobs().get(id)
            return job is None or job.has_ended
    return False


def log_of(id: str | None) -> str:
    """Return the log of this worker's allocation or of an earlier one. It is empty if it cannot be read."""
    folder = settings.allocation_logs()
    with contextlib.suppress(OSError):
        if folder and id:
            return Path(folder, f"slurm-{id}.log").read_text("utf-8", "replace")
    return ""


def reason_of(id: str | None) -> str | None:
    """Say how SLURM has taken an allocation away, or return None if it has not."""
    log = log_of(id)
    reason = next((reason for pattern, reason in _REASONS.items() if re.search(pattern, log)), None)
    return reason and f"SLURM job {id} {reason}"
