"""The agent's process: own the store, serve it on a private socket, and keep workers running."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import logging
import os
import signal
import socket
import stat
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from lakeshore.agent import ownership
from lakeshore.agent.control import GATE_SIGNALS, LOST_RACE, STOP_ALL, kill_workers
from lakeshore.agent.environments import Environments
from lakeshore.agent.layout import Layout
from lakeshore.agent.ownership import Owner
from lakeshore.agent.slurm import commands
from lakeshore.agent.slurm.allocations import Allocations
from lakeshore.agent.slurm.messages import REPORT, Report
from lakeshore.agent.workers import Demand, KernelLogins, Logins, Workers
from lakeshore.base.file_version import FileVersion
from lakeshore.base.gpus.devices import nvidia_smi
from lakeshore.base.locks import Lock
from lakeshore.base.text import duration, one_line
from lakeshore.errors import LakeshoreError
from lakeshore.job_files import kept
from lakeshore.job_files.journal import FOLDER, Journal
from lakeshore.operations.stored import StoredFacts
from lakeshore.outputs import location
from lakeshore.planes import host_files
from lakeshore.planes.contract import check_name
from lakeshore.planes.host_files import BATCH_BYTES, Piece, Range
from lakeshore.planes.http import HttpDispatch
from lakeshore.planes.sqlite import Dispatch, one_machine
from lakeshore.planes.ssh import protocol
from lakeshore.planes.ssh.login import Login
from lakeshore.planes.ssh.protocol import CHECK_SECONDS, Choices, SlurmOptions, Status, known_fields
from lakeshore.planes.ssh.variants import FRAMEWORKS, Framework
from lakeshore.planes.store import engine
from lakeshore.planes.store_names import store_of
from lakeshore.server import Options, create_app, middleware, run
from lakeshore.server.context import PRODUCERS, Call, Routes, ServerContext, serves
from lakeshore.server.fields import Fields, data, flag, invocation_id, nested, number, several, whole
from lakeshore.server.namespaces import NamespaceStore
from lakeshore.server.openapi import ApiRoute
from lakeshore.settings import MAX_BYTES
from lakeshore.shipping.own_folders.loading import own_files
from lakeshore.shipping.written_files import changed_since
from lakeshore.version import __version__
from lakeshore.worker.detached import cut_log
from lakeshore.worker.loop import expire_leases_of

_ADJUST_SECONDS: Final = 0.2
_GUARD_SECONDS: Final = 1.0
_TIDY_SECONDS: Final = 3600.0
_LOG_SECONDS: Final = 30 * 86400.0
"""How long the logs of an allocation are kept."""
_log = logging.getLogger("lakeshore.agent")
_MOST_ITEMS: Final = 1_000_000
_RANGE: Final = Fields(path=data(), start=whole("", 0, 2**63 - 1), n_bytes=whole("", 0, BATCH_BYTES))
_READ: Final = Fields(ranges=several(nested(_RANGE), maximum=_MOST_ITEMS))
_CHANGED: Final = Fields(folder=data(), since=number())
_OWN: Final = Fields(id=invocation_id(), load=flag())
_MARK: Final = "lakeshore: "
_PROGRAM: Final = """\
import importlib.util, json, re, warnings
if importlib.util.find_spec({module!r}):
    with warnings.catch_warnings(record=True) as caught:
        import {module}
        del caught[:]
        fault = "does not see the GPU, so it will only use the CPU"
        try:
            problem = None if {sees_gpu} else {problem}
        except AttributeError:  # the check does not fit this version, which says nothing about the GPU
            problem = None
        except Exception as error:
            fault, problem = "cannot compute on the GPU", str(error).strip().partition("\\n")[0]
            if re.search("out.of.memory|busy or unavailable", problem, re.IGNORECASE):
                problem = None  # another program is in the way, and the build may well work
    print("\\n{mark}" + json.dumps([{module}.__version__, fault, problem]))
"""


def serve(layout: Layout, *, depose: int | None) -> int:
    """Run the agent until it receives a signal, and return its exit code."""
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(asctime)s %(message)s")
    logging.raiseExceptions = False  # a full disk must not stop the agent
    middleware.set_up("off")
    owner = ownership.acquire(layout, depose=depose)
    if owner is None:
        return LOST_RACE
    with contextlib.ExitStack() as stack:
        stack.callback(owner.release)
        database = ownership.database_of(layout, owner)
        one_machine.owned.add(database)
        store = stack.enter_context(Dispatch(database))
        Agent(layout, owner, store).run()
    return 0


class Agent(Routes):
    """The server and the workers of a store that this process owns."""

    def __init__(self, layout: Layout, owner: Owner, store: Dispatch) -> None:
        self._layout, self._owner, self._store = layout, owner, store
        self._environments = Environments(layout)
        store.route_environments(self._environments.share)
        self._logins = Logins()
        self._kernels = KernelLogins()
        self._workers = Workers(layout, layout.folder("worker-home"), self._expire_leases, self._login_of)
        self._seeing_gpus: set[str] = set()  # the shares whose frameworks have passed their check
        self._allocations = Allocations(layout, store, self._kernels)
        self._demand: Demand = {}
        self._witness: subprocess.Popen[bytes] | None = None
        self._lock = Lock()
        self._code = (Path(sys.prefix) / "code").read_text().strip()
        # The socket's directory is private, so only this user can send requests.
        options = Options(
            auth=False, storage=str(layout.folder("storage")), body_limit=MAX_BYTES, content_limit=sys.maxsize
        )
        app = create_app(store, options)
        app.middleware.accepts_newer = True
        app.context.workers_root = layout.folder("work")
        location.prepare(layout.folder("work"))
        super().__init__(app.context)
        app.routes += self.routes() + job_file_routes(app.context, layout)
        self._server = run.server_of(app)
        self._stops_workers = False
        self._done = threading.Event()

    def run(self) -> None:
        """Serve until a signal arrives."""
        signal.signal(STOP_ALL, lambda *_: setattr(self, "_stops_workers", True))
        watchers = [threading.Thread(target=each, daemon=True) for each in (self._guard, self._supervise)]
        self._layout.socket.unlink(missing_ok=True)
        with socket.create_server(str(self._layout.socket), family=socket.AF_UNIX) as listener:
            if self._allocations.options:
                self._open_gate()
            for thread in watchers:
                thread.start()
            _log.info("lakeshore %s is serving the store as owner %d", __version__, self._owner.number)
            try:
                self._server.run(sockets=[listener])
            finally:
                self._done.set()
                for thread in watchers:
                    thread.join()

    def _open_gate(self) -> None:
        """Let the other machines of a cluster reach this agent, and learn of its death."""
        from lakeshore.agent.gate import open_gate  # a lab machine does not need it

        with self._lock:
            if self._witness is None:
                open_gate(self._layout, self._owner, GATE_SIGNALS)
                self._witness = self._owner.start_witness(ownership.database_of(self._layout, self._owner))

    @serves(protocol.STATUS, answers={})
    async def _status(self, call: Call) -> dict[str, Any]:
        """Return the state of the agent."""
        installed = await asyncio.to_thread(self._environments.installed)
        slurm, schema = self._allocations, engine.newest("sqlite")
        problems = self._workers.problems | slurm.problems
        return asdict(
            Status(__version__, self._code, schema, installed, problems, slurm.delays, slurm.options)
        )

    @serves(protocol.REGISTER, answers={})
    async def _register(self, call: Call) -> dict[str, Any]:
        """Run the jobs of a client's environment in a copy that the client has installed."""
        try:
            modules = await asyncio.to_thread(_modules_in, call.sent["directory"])
            await asyncio.to_thread(self._take_registration, call.ns, call.sent)
            has_slurm = await asyncio.to_thread(commands.is_installed)
        except (ValueError, LakeshoreError) as error:
            return {"refused": str(error)}
        return {**await self._status(call), "modules": modules, "has_slurm": has_slurm}

    def _take_registration(self, namespace: str, sent: Mapping[str, Any]) -> None:
        choices = known_fields(Choices, sent["choices"])
        queue = None if sent["queue"] is None else check_name(sent["queue"], "queue")
        slurm = known_fields(SlurmOptions, sent["slurm"]) if sent.get("slurm") else None
        login = Login.read(sent["login"]) if sent.get("login") else None
        client, digest = sent["client"], sent["digest"]
        kernel = sent.get("kernel")
        if slurm is not None or self._allocations.options:
            if queue is not None:
                self._configure_slurm(namespace, queue, choices, slurm, login, kernel)
            self._environments.register(client, digest, choices, None, None)
            return
        # Without a queue, a submit is updating the packages.
        login_digest = None if queue is None else self._take_login(login, choices.setup)
        variables = self._logins.variables(choices.setup)
        self._environments.register(client, digest, choices, variables, login_digest)
        if queue is not None and kernel is None:
            id = choices.id_for(client)
            self._workers.start(namespace, queue, id, self._environments.specs[id])

    def _configure_slurm(
        self,
        namespace: str,
        queue: str,
        choices: Choices,
        slurm: SlurmOptions | None,
        login: Login | None,
        kernel: str | None,
    ) -> None:
        if choices.gpus is not None:
            raise ValueError(protocol.GPUS_WITH_SLURM)
        if choices.setup:
            raise ValueError(
                "this host's jobs use SLURM, so --setup belongs to a queue's SLURM options. Pass it together "
                "with --slurm"
            )
        login_digest = self._take_login(login, "")
        if slurm is not None:
            self._allocations.check(namespace, kernel or queue, slurm)
        self._open_gate()
        self._allocations.configure(queue, slurm, login_digest, kernel)

    def _take_login(self, login: Login | None, setup: str) -> str:
        digest = self._logins.take(login, setup)
        commands.use_login(self._logins.variables())
        return digest

    def _login_of(self, id: str, queue: str) -> Mapping[str, str]:
        logins = self._kernels.of(queue) or self._logins
        return logins.variables(self._environments.choices(id).setup)

    @serves(protocol.VARIABLES, answers={})
    async def _exchange_variables(self, call: Call) -> dict[str, Any]:
        """Hold or return the environment variables of a kernel."""
        return {"text": self._kernels.exchange(call.sent["kernel"], call.sent.get("text"))}

    @serves(protocol.CHECK, answers={})
    async def _check(self, call: Call) -> dict[str, Any]:
        """Return a note for each framework of a client's environment that does not see the GPUs."""
        return {"notes": await asyncio.to_thread(self._framework_problems, call.ns, call.sent["id"])}

    def _framework_problems(self, namespace: str, id: str) -> list[str]:
        spec = self._environments.specs[id]
        if spec.share in self._seeing_gpus:  # importing them takes seconds
            return []
        python = self._layout.python(spec.digest)
        variables = self._workers.variables(namespace, id, spec, spec.devices[0])
        notes = framework_problems(python, variables, self._environments.choices(id).python)
        if not notes:
            self._seeing_gpus.add(spec.share)
        return notes

    @serves(REPORT, answers={})
    async def _report(self, call: Call) -> dict[str, Any]:
        """Record the state of a SLURM allocation, and return what it should do."""
        report = known_fields(Report, call.sent)
        self._allocations.hear(call.ns, report)
        if report.is_done:  # this agent may be about to end with that allocation
            await asyncio.to_thread(self._adjust)
        return asdict(self._allocations.orders_for(call.ns, report, self._environments.specs, self._demand))

    def _adjust(self) -> None:
        """Provide workers for the jobs that are ready."""
        ready = {each: Counter(self._store.ready_environments(*each)) for each in self._store.active_queues()}
        self._demand = demand = {each: counts for each, counts in ready.items() if counts}
        if self._allocations.options:
            self._workers.drain()  # those from before the first connect with --slurm
            self._allocations.adjust(self._environments.specs, demand)
        else:
            self._workers.adjust(self._environments.specs, demand)

    def _expire_leases(self) -> None:
        for namespace, queue in self._store.active_queues():
            for id in expire_leases_of(NamespaceStore(self._store, namespace), queue):
                _log.warning("the worker of job %s has died, so the job will run again", id)

    def _guard(self) -> None:
        """Exit if the user has given the store to another agent. Closing the store would write to it."""
        while not self._done.wait(_GUARD_SECONDS):
            with contextlib.suppress(OSError):  # the file system is unavailable, which proves nothing
                if self._owner.is_deposed:
                    _log.error("exiting, because another agent has taken over the store")
                    kill_workers(self._layout)
                    os._exit(1)

    def _supervise(self) -> None:
        tidy_at, logged = time.monotonic() + 60, ""
        while not self._done.wait(_ADJUST_SECONDS):
            if self._stops_workers:
                self._workers.stop()
                self._allocations.stop()
                self._server.should_exit = True
                return
            try:
                self._adjust()
                if time.monotonic() > tidy_at:
                    tidy_at = time.monotonic() + _TIDY_SECONDS
                    self._tidy()
            except Exception as error:  # noqa: BLE001 - such as a full disk; the next round may succeed
                if str(error) != logged:
                    logged = str(error)
                    _log.exception("could not manage the workers")

    def _tidy(self) -> None:
        """Limit the logs, delete unused environments, and keep cleaners of /tmp from deleting our files."""
        for path in (self._layout.local, *self._layout.local.iterdir()):
            os.utime(path)
        cut_log(sys.stderr.fileno())
        for path in self._layout.folder("logs").glob("slurm-*.log"):
            if path.stat().st_mtime < time.time() - _LOG_SECONDS:
                path.unlink()
        if not self._allocations.has_live:  # their interpreters are not visible from here
            self._environments.remove_unused(self._workers.interpreters())


def _modules_in(directory: str | None) -> list[str]:
    """Return what jobs can import from their directory. Raise `ValueError` if it is not a directory."""
    if directory is None:
        return []
    try:
        names = [path.name for path in Path(os.path.expanduser(directory)).iterdir()]  # noqa: PTH111 - no error
    except OSError as error:
        raise ValueError(
            f"jobs cannot run in the directory {directory} ({error.strerror}). Create it on the host, or "
            "correct the path"
        ) from None
    return [stem for name in names if (stem := name.removesuffix(".py")).isidentifier()]


# The routes through which a notebook reads what jobs wrote on this host. They reach whatever the user's
# account can read, as any job that the same caller submits does.


def job_file_routes(context: ServerContext, layout: Layout) -> list[ApiRoute]:
    """Return the routes of `lakeshore.planes.host_files`."""
    home = layout.folder("worker-home")

    async def read(call: Call) -> dict[str, Any]:
        """Return pieces of files."""
        return await _read(call, Journal(str(home / FOLDER), 0.0))

    async def free(call: Call) -> dict[str, Any]:
        """Delete the versions of files that deleted jobs have kept."""
        of_workers = HttpDispatch(f"unix://{layout.socket}", token="", namespace=call.ns)
        with contextlib.closing(of_workers):
            store = store_of(of_workers)
        await asyncio.to_thread(kept.free, store, lambda job: call.plane.get(job) is None, home=home)
        return {}

    return [
        context.route(host_files.FREE, free, PRODUCERS, answers={}),
        context.route(host_files.READ, read, PRODUCERS, body=_READ, answers={}, payload=True),
        context.route(host_files.CHANGED, _changed, PRODUCERS, body=_CHANGED, answers={}),
        context.route(host_files.OWN, _own, PRODUCERS, body=_OWN, answers={}),
    ]


async def _read(call: Call, journal: Journal) -> dict[str, Any]:
    ranges = []
    for each in call.body["ranges"]:
        job, slash, rest = os.fsdecode(each["path"]).partition("/")  # see `Range`
        path = journal.kept(job, slash + rest) if job else slash + rest
        ranges.append(Range(path, each["start"], each["n_bytes"]))
    total = sum(each.n_bytes for each in ranges)
    if total > BATCH_BYTES:
        raise ValueError(f"expected at most {BATCH_BYTES:,} bytes per request, got {total:,}. Ask for less")
    return {"pieces": await asyncio.to_thread(list, map(_piece, ranges))}


def _piece(wanted: Range) -> Piece | None:
    with contextlib.suppress(OSError):
        if Path(wanted.path).is_file():  # opening a pipe would block
            with Path(wanted.path).open("rb") as file:
                file.seek(wanted.start)
                content = file.read(wanted.n_bytes)
                found = os.fstat(file.fileno())
            return Piece(content, *FileVersion.of(found).portable, bool(found.st_mode & stat.S_IXUSR))
    return None


async def _changed(call: Call) -> dict[str, Any]:
    """Return the files in a directory that were modified since a time."""
    folder = Path(os.fsdecode(call.body["folder"]))
    return {"files": await asyncio.to_thread(changed_since, folder, call.body["since"])}


async def _own(call: Call) -> dict[str, Any]:
    """Compare the directory of a sweep with the files of one job, or load those."""
    stored = StoredFacts(call.plane, call.body["id"])
    await asyncio.to_thread(stored.read, until_ending=True)
    files = await asyncio.to_thread(own_files, stored, load=call.body["load"])
    return {"files": json.dumps(dataclasses.asdict(files))}  # JSON also takes names that are not Unicode


def framework_problems(python: Path, variables: Mapping[str, str], existing: str | None) -> list[str]:
    """Return a note for each installed framework that does not see a GPU, or cannot compute on it.

    Parameters
    ----------
    variables : mapping
        The environment of a worker.
    existing : str or None
        The value of ``--python``.
    """
    frameworks = FRAMEWORKS.declared()
    found = (_problem(each, python, variables, CHECK_SECONDS / len(frameworks)) for each in frameworks)
    return [f"{text}. {_advice(variables, existing)}" for text in found if text is not None]


def _problem(framework: Framework, python: Path, variables: Mapping[str, str], seconds: float) -> str | None:
    unknown = f"could not check whether {framework.name} sees the GPU"
    try:
        done = subprocess.run(  # noqa: S603 - an interpreter that we installed
            [python, "-P", "-c", _PROGRAM.format(mark=_MARK, **framework._asdict())],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            env={**variables, **framework.variables},
            timeout=seconds,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        return f"{unknown}, because it did not start within {duration(error.timeout)}"
    answers = [line.removeprefix(_MARK) for line in done.stdout.splitlines() if line.startswith(_MARK)]
    if answers:
        version, fault, problem = json.loads(answers[-1])
        if problem is None:
            return None
        reason = one_line(problem, 400).removesuffix(".")
        return f"{framework.name} {version} {fault}: {reason}"
    if done.returncode == 0:  # it is not installed
        return None
    last_line = done.stderr.strip().rpartition("\n")[2] or f"status {done.returncode}"
    return f"{unknown}, because it failed: {one_line(last_line, 400).removesuffix('.')}"


def _advice(variables: Mapping[str, str], existing: str | None) -> str:
    query = nvidia_smi(variables, "--query-gpu=driver_version", "--format=csv,noheader")
    version = query.partition("\n")[0].strip()
    driver = (
        f"the host's GPU and its NVIDIA driver ({version})" if version else "the host's GPU and its driver"
    )
    if existing is not None:
        return f"Install a build for {driver} in {existing}, and connect again"
    return (
        f"Install a version on this machine that supports {driver}, or prepare an environment on the host "
        "and connect with --python PATH. After an update of the driver or of lakeshore, run `lakeshore "
        "disconnect HOST --remove` and connect again"
    )
