"""Start and stop the agent, and relay a client's connections to it. A client runs these through ssh."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from lakeshore.agent import ownership
from lakeshore.agent.bridge import CONNECT, Bridge, GateAddress
from lakeshore.agent.layout import Layout
from lakeshore.agent.ownership import Owner
from lakeshore.agent.slurm.commands import confirms_end
from lakeshore.base import posix
from lakeshore.base.retry import poll_until
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.ssh.multiplex import Multiplexer
from lakeshore.planes.ssh.protocol import READY
from lakeshore.worker.record import Record, last_output, read_at

LOST_RACE: Final = 4
"""The exit code of an agent that found another one owning the store."""
STOP_ALL: Final = signal.SIGUSR1
"""Stops the agent and its workers. SIGTERM stops only the agent."""
GATE_SIGNALS: Final = {"stop": signal.SIGTERM, "stop-all": STOP_ALL}
"""How another machine asks for these signals."""
_GATE_SECONDS: Final = 60.0
"""The time that a new owner on another machine gets to open its gate."""
_START_SECONDS: Final = 300.0
"""The first start compiles every module, which is slow on a network file system."""
_STOP_SECONDS: Final = 90.0
_STEP_SECONDS: Final = 0.05


class StartFailed(PlaneUnavailable):
    """The agent exited while it was starting."""


def start(layout: Layout, *, take_over: bool = False) -> Owner:
    """Start the agent unless it is running, and wait until it accepts connections.

    On a cluster, the agent may be on another machine.

    Raises
    ------
    PlaneUnavailable
        If an agent on another machine may own the store, or the agent fails to start.
    """
    deposed = ownership.current(layout) if take_over else None
    if deposed is not None and deposed.state == "running":
        _end(deposed, signal.SIGKILL)
    process: subprocess.Popen[bytes] | None = None
    deadline = time.monotonic() + _START_SECONDS
    while time.monotonic() < deadline:
        owner = ownership.current(layout)
        state = "gone" if owner is None or owner == deposed else owner.state
        if owner is not None and state != "gone":
            if state == "running" and _accepts(layout):
                return owner
            gate = GateAddress.of(owner)
            if gate is not None and gate.ask(CONNECT):
                return owner
            if state == "unknown" and owner.state == "unknown":  # it may have released the store meanwhile
                if owner.allocation is not None and confirms_end(owner.allocation):
                    deposed = owner
                    continue
                is_new = time.time() < owner.started_at + _GATE_SECONDS
                if gate is not None or not (is_new and layout.allocations.exists()):
                    raise PlaneUnavailable(_refusal(owner, gate))
        if process is not None and process.poll() not in (None, LOST_RACE):
            log = layout.log("agent")
            raise StartFailed(f"the agent failed to start: {last_output(log)[-1]} (see {log})")
        if state == "gone" and (process is None or process.returncode == LOST_RACE):
            process = _launch(layout, deposed)
        time.sleep(_STEP_SECONDS)
    raise PlaneUnavailable(
        f"the agent is running, but did not accept a connection within {_START_SECONDS:.0f} s. To restart "
        f"the agent, connect with --take-over. For details, see the agent's log: {layout.log('agent')}"
    )


def _refusal(owner: Owner, gate: GateAddress | None) -> str:
    if gate is None:
        return owner.refusal()
    return (
        f"{socket.gethostname()} cannot reach the agent on {owner.host} (port {gate.port}), and cannot "
        "confirm that the agent has stopped. If a firewall blocks that port, set LAKESHORE_AGENT_PORT on "
        f"the cluster to an open port, run `lakeshore disconnect {owner.host} --stop`, and connect again. "
        "If you are sure that the agent no longer runs, connect with --take-over"
    )


def _accepts(layout: Layout) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1.0)
        return probe.connect_ex(str(layout.socket)) == 0


def _launch(layout: Layout, deposed: Owner | None) -> subprocess.Popen[bytes]:
    """Start the agent in its own session, without the files and variables of this login."""
    flags = [] if deposed is None else [f"--depose={deposed.number}"]
    python = (layout.home / "current").resolve() / "bin" / "python"
    variables = {name: value for name, value in os.environ.items() if not name.startswith("SSH_")}
    with layout.log("agent").open("a+b") as log:
        return subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [python, "-P", "-m", "lakeshore.agent", "serve", *flags, layout.home],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=layout.home,
            env=variables,
            start_new_session=True,
        )


def stop(layout: Layout, *, workers: bool) -> None:
    """Stop the agent. With `workers`, first return the running jobs to their queues and stop the workers."""
    owner = ownership.current(layout)
    if workers:
        # Workers that have outlived their agent need a new one to return their jobs.
        with contextlib.suppress(StartFailed):
            owner = start(layout)
    if owner is not None and owner.state == "unknown":
        _end_elsewhere(owner, "stop-all" if workers else "stop")
    if owner and owner.state == "running" and not _end(owner, STOP_ALL if workers else signal.SIGTERM):
        _end(owner, signal.SIGKILL)
    if workers:
        kill_workers(layout)


def running_workers(layout: Layout) -> dict[Path, Record]:
    """Return the records of the workers that are alive."""
    records = {path: read_at(path) for path in layout.local.glob("*.lock")}
    return {path: found for path, found in records.items() if found is not None and found.is_alive}


def kill_workers(layout: Layout) -> None:
    """Kill all workers. The next agent runs their jobs again."""
    for found in running_workers(layout).values():
        posix.send_signal(found.pid, signal.SIGKILL)


def _end(owner: Owner, number: int) -> bool:
    """Send a signal to an agent on this machine, and return whether it exited in time."""
    posix.send_signal(owner.pid, number)
    deadline = time.monotonic() + _STOP_SECONDS
    return poll_until(lambda: not owner.has_process, deadline, _STEP_SECONDS)


def _end_elsewhere(owner: Owner, action: str) -> None:
    """Stop an agent on another machine. Raise `PlaneUnavailable` unless it releases the store."""
    gate, deadline = GateAddress.of(owner), time.monotonic() + _STOP_SECONDS
    is_asked = gate is not None and gate.ask(action)
    if not poll_until(lambda: owner.state == "gone", deadline if is_asked else 0.0, _STEP_SECONDS):
        raise PlaneUnavailable(_refusal(owner, gate))


def relay(layout: Layout, *, take_over: bool) -> None:
    """Start the agent if necessary, and carry connections to it over the standard input and output."""
    is_here = start(layout, take_over=take_over).state == "running" and _accepts(layout)
    os.write(sys.stdout.fileno(), f"{READY}\n".encode())
    source, sink = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    multiplexer = Multiplexer(source, sink)
    asyncio.run(
        multiplexer.forward(str(layout.socket)) if is_here else _forward_elsewhere(layout, multiplexer)
    )


async def _forward_elsewhere(layout: Layout, multiplexer: Multiplexer) -> None:
    """Forward to an agent on another machine until that fails. The next relay looks for it again."""
    path = layout.local / f"bridge-{os.getpid()}"
    path.unlink(missing_ok=True)
    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        forwarding = asyncio.create_task(multiplexer.forward(str(path)))
        bridging = asyncio.create_task(Bridge(layout, on_failure=forwarding.cancel).serve(listener))
        await asyncio.wait([forwarding])
        bridging.cancel()
        await asyncio.wait([bridging])
    path.unlink(missing_ok=True)
