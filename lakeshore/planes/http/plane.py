"""`HttpDispatch`: the plane that talks to a control plane over HTTP.

The methods are in the order of a job's life: submit, wait, claim, append frames, complete, list. The methods
that wait (`result`, `claim`, `journal_read`) are coroutines over a transport, so the same code serves both
blocking callers and event loops. See `BlockingTransport` in connection.py.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import socket
import time
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import asdict
from pathlib import Path, PurePath
from typing import Any, Final, cast

from lakeshore import posix, settings
from lakeshore.errors import (
    DispatchError,
    InvocationCancelled,
    InvocationFailed,
    NotSupported,
    PlaneUnavailable,
    UnknownInvocation,
    WaitTimeout,
)
from lakeshore.inventory import Inventory
from lakeshore.planes import protocol
from lakeshore.planes.base import Newest
from lakeshore.planes.contract import (
    CHECKPOINT_SUFFIX,
    Claimed,
    ClaimSpec,
    Ended,
    Ending,
    JobRow,
    Submission,
    WorkerRow,
    check_claim,
    check_id,
    check_name,
    check_number,
    check_wait,
    check_whole,
)
from lakeshore.planes.holders import Holder
from lakeshore.planes.hosted import WithoutHost
from lakeshore.planes.http.access import Address, Secret, origin, stored_token
from lakeshore.planes.http.client import HttpClient, Reply, RetryableError, state_request
from lakeshore.planes.http.connection import AsyncTransport, HttpxConnection, Transport, Tunnel, run
from lakeshore.planes.http.content import RemoteContent
from lakeshore.planes.http.files import FileTransfers
from lakeshore.planes.http.frame_counters import FrameCounters
from lakeshore.planes.http.legacy import LegacyProtocol, needs_translation
from lakeshore.planes.http.rules import HttpRules
from lakeshore.planes.http.stream import JournalStream, iterate
from lakeshore.planes.protocol import HOLD_SECONDS, Route
from lakeshore.planes.remote import Looked
from lakeshore.planes.search import Listing, Search
from lakeshore.planes.space import Removal, Space
from lakeshore.planes.workers import DescribedWorker
from lakeshore.states import State
from lakeshore.version import __version__
from lakeshore.wire import WIRE_VERSION

_log = logging.getLogger("lakeshore.planes.http")

_POLL_SECONDS: Final = 2.0
"""The minimum time for which `result` retries during an outage, even with a shorter timeout."""
_LONGEST_TEXT: Final = 64 * 1024
"""The maximum number of characters kept from a failed job's message and traceback."""
_LONGEST_TYPE: Final = 200
_INVENTORY_SECONDS: Final = 10.0
"""How often a worker repeats its inventory, in case a request was lost."""
_EMPTY_ROW: Final[dict[str, Any]] = {
    **dict.fromkeys(("id", "ns", "queue", "state")),
    "priority": 0.0,
    **dict.fromkeys(("key", "result", "error", "traceback", "worker_id")),
    **dict.fromkeys(("attempt", "fence", "losses"), 0),
    **dict.fromkeys(
        ("parent", "submitted_at", "not_before", "lease_expires_at", "started_at", "finished_at")
    ),
}


class HttpDispatch(FileTransfers, HttpRules, WithoutHost):
    """A plane that talks to a control plane over HTTP.

    Connection errors, dropped connections, and the status codes 429 and 502 to 504 are retried with backoff
    and jitter. Every method blocks. Threads may share the object, and a forked child opens its own
    connections.

    Parameters
    ----------
    base_url : str
        ``https://HOST[:PORT][/PREFIX]``. Plain ``http://`` is accepted only for loopback addresses.
    token : str or path, optional
        The token for the Authorization header, which is never displayed. ``""`` sends no token. A path names
        a file that contains the token, and that file is read again if the control plane rejects the token.
        The default is ``LAKESHORE_CLIENT_TOKEN``, unless ``LAKESHORE_URL`` has a different host or port than
        `base_url`. Failing that, it is the token that a local control plane wrote to ``LAKESHORE_HOME`` for
        this URL and user.
    namespace : str
        The namespace, default ``"default"``.
    timeout : float
        How long a call is retried while the control plane does not respond, in seconds (default 30). This is
        in addition to the time that `result`, `claim` and `journal_read` wait. A request that has been sent
        always gets three seconds for its response.
    insecure : bool
        Allow plain ``http://`` to another machine. The token and the jobs are then sent unencrypted.

    Raises
    ------
    DispatchError
        If the URL or the token is invalid. The error is also a `ValueError`, and nothing is sent.

    Notes
    -----
    Certificates are verified against the CA bundle that Python packages share, or against ``SSL_CERT_FILE``
    or ``SSL_CERT_DIR`` if set. ``HTTPS_PROXY`` and ``NO_PROXY`` are honoured, except for loopback addresses.
    With a legacy control plane, which does not send the ``Lakeshore-Protocol`` header, leases cannot be
    extended, and delays and listings raise `NotSupported`.
    """

    def __init__(
        self,
        base_url: str,
        *,
        token: str | PurePath | None = None,
        namespace: str = "default",
        timeout: float = 30.0,
        insecure: bool = False,
    ) -> None:
        address = Address.read(base_url, insecure=insecure)
        self._open(address, Secret(_token_for(address.url) if token is None else token), namespace, timeout)

    def _open(
        self, address: Address, secret: Secret, namespace: str, timeout: float, tunnel: Tunnel | None = None
    ) -> None:
        namespace = check_name(namespace, "namespace")
        timeout = check_number(timeout, "timeout", minimum=0)
        connection = HttpxConnection(address, secret, tunnel)
        super().__init__(HttpClient(connection, address, secret, namespace, timeout))
        self._counters = FrameCounters()
        self._pending_nonces: dict[tuple[str, str, int], bytes] = {}
        """The nonces of claims that were abandoned without a response."""
        self._surplus: dict[tuple[str, str], list[Claimed]] = {}
        """The jobs that the control plane returned in excess of the request, by queue and worker."""
        self._described: dict[str, tuple[Inventory, float]] = {}
        """The inventory of each worker, and the monotonic time at which to send it again."""
        self._has_end_many = True  # until the control plane turns out not to support `end_many`
        self._has_search_many = True  # likewise

    @property
    def trusted(self) -> bool:
        """False, because other users may submit jobs to a control plane, unless it has a private socket."""
        socket = self._client.address.socket
        try:
            return socket is not None and posix.is_private(socket.parent.stat())
        except OSError:
            return False

    def placement(self) -> dict[str, Any] | None:
        """In a job on an agent's worker, submit for the same environment. See `HostedPlane.placement`."""
        environment = settings.client_environment() if self._client.address.socket else None
        return None if environment is None else {"environment": environment, "directory": str(Path.cwd())}

    def has_jobs_for(self, worker_id: str, queue: str) -> bool:
        """Return whether an idle worker must stay. An agent starts a new one when it is needed."""
        return self._client.address.socket is None and super().has_jobs_for(worker_id, queue)

    @property
    def remote(self) -> HttpDispatch:
        """This client."""
        return self

    @property
    def content_store(self) -> RemoteContent:
        """The store for the large data of this namespace."""
        return RemoteContent(self._client)

    @property
    def url(self) -> str:
        """The URL of the control plane."""
        return self._client.address.url

    @property
    def namespace(self) -> str:
        """The namespace that this client works in."""
        return self._client.namespace

    @property
    def timeout(self) -> float:
        """How long a call is retried while the control plane does not respond, in seconds."""
        return self._client.timeout

    def variables(self) -> dict[str, str]:
        """Return the URL, the namespace and the token as environment variables."""
        token = self._client.secret.source
        if isinstance(token, PurePath):
            token = settings.read_secret(token, "token file")
        return {
            "LAKESHORE_URL": self.url,
            "LAKESHORE_NAMESPACE": self.namespace,
            "LAKESHORE_CLIENT_TOKEN": token or "",
        }

    def with_timeout(self, seconds: float) -> HttpDispatch:
        """Return the same plane with a different `timeout`.

        The two objects share their connections, so closing one closes both.

        Parameters
        ----------
        seconds : float
            The new timeout.

        Raises
        ------
        ValueError
            If `seconds` is not a number >= 0.
        """
        other = object.__new__(type(self))
        other.__dict__.update(self.__dict__)
        other._client = self._client.with_timeout(check_number(seconds, "timeout", minimum=0))
        return other

    @property
    def native_async(self) -> AsyncWaits:
        """Awaitable versions of `result`, `claim`, `claim_many` and `journal_read`.

        They do not occupy a thread, so an event loop can run many of them at once.
        """
        return AsyncWaits(self, AsyncTransport(self._client.connection))

    def close(self) -> None:
        """Close all connections. Later calls raise `DispatchError`, but closing again does nothing."""
        self._client.connection.close()

    def __repr__(self) -> str:
        return f"HttpDispatch({self._client.address.url!r}, namespace={self.namespace!r})"

    def __reduce__(self) -> str:
        raise TypeError("HttpDispatch cannot be pickled. Create a new HttpDispatch where it is needed.")

    def _request(
        self,
        method: str,
        route: Route,
        body: Mapping[str, Any] | None = None,
        *,
        retry_body: Mapping[str, Any] | None = None,
        expect: Collection[int] = (),
        **names: str,
    ) -> Reply:
        """Send a request as `HttpClient.request` does, translating it for a legacy control plane."""
        client, body = self._client, body or {}
        if needs_translation(route, body) and run(client.is_legacy(client.blocking, method)):
            return LegacyProtocol(client, self._counters).request(method, route, body, expect=expect, **names)
        return client.request(method, route, body, retry_body=retry_body, expect=expect, **names)

    # Submit

    def _submit(self, queue: str, job: Submission) -> str:
        if job.after or job.after_any or job.tags:
            return self._submit_many(queue, [job], "submit")[0]
        response = self._request("submit", protocol.SUBMIT, protocol.submit_body(queue, job)).body
        return self._checked_id("submit", self._client.read_field("submit", response, "invocation_id", str))

    def _submit_many(self, queue: str, jobs: list[Submission], method: str = "submit_many") -> list[str]:
        body = {"queue": queue, "items": [protocol.submit_body(queue, job) for job in jobs]}
        is_graph = any(job.after or job.after_any or job.tags for job in jobs)
        route = protocol.SUBMIT_GRAPH if is_graph else protocol.SUBMIT_MANY
        response = self._request(method, route, body).body
        return [
            self._checked_id(method, id)
            for id in self._client.read_field(method, response, "invocation_ids", list)
        ]

    def _checked_id(self, method: str, id: object) -> str:
        """Return an id from a response, or raise `PlaneUnavailable` if it is invalid."""
        try:
            return check_id(id, "invocation_id")
        except ValueError as exc:
            problem = str(exc)
        raise self._client.malformed(method, problem)

    # Wait and read

    def _result(self, inv_id: str, timeout: float | None, poll: float | None) -> bytes:
        return run(self._wait_for_result(self._client.blocking, inv_id, timeout, poll))

    async def _wait_for_result(
        self, transport: Transport, inv_id: str, timeout: float | None, poll: float | None
    ) -> bytes:
        deadline = float("inf") if timeout is None else time.monotonic() + timeout
        backoff, responses, reason = self._client.backoff(), 0, ""
        while True:
            hold = min(max(0.0, deadline - time.monotonic()), HOLD_SECONDS)
            failure = None
            try:
                reply = await self._client.request_once(
                    transport, "result", protocol.AWAIT, state_request(inv_id, hold), hold=hold, expect=(404,)
                )
            except RetryableError as error:
                failure = error
            if failure is None:
                result = self._result_in(inv_id, reply.body)
                if result is not None:
                    return result
                backoff.reset()
                responses, reason = responses + 1, ""
            else:
                is_last = backoff.failures or failure.timed_out
                until = max(deadline, time.monotonic() + (0 if is_last else _POLL_SECONDS))
                if await self._client.wait_to_retry(transport, "result", failure, backoff, until):
                    continue
                if timeout == 0:
                    raise self._client.unavailable("result", failure)
                reason = f" ({failure.reason})"
            left = deadline - time.monotonic()
            if left <= 0:
                raise WaitTimeout(
                    f"result: job {inv_id!r} did not finish within {timeout:g} s{reason}. "
                    "The job is still queued or running; call `result` again to keep waiting."
                )
            await transport.sleep(_pause(responses, left, poll))

    def _result_in(self, inv_id: str, response: Mapping[str, Any]) -> bytes | None:
        """Return the result in a response, or None if the job is unfinished. Raise if it has no result."""
        state = self._client.read_state("result", response)
        if state is State.SUCCEEDED:
            if response.get("result_blob") is None and response.get("result_ref") is not None:
                ref = self._client.snippet(str(response["result_ref"]).encode())
                raise DispatchError(
                    f"result: job {inv_id!r} succeeded, but the control plane returned only the location of "
                    f"the result: {ref!r}. lakeshore cannot download results from such a location, so fetch "
                    "the result yourself."
                )
            return self._client.read_field("result", response, "result_blob", bytes, b"")
        if state is State.FAILED:
            kind, message, traceback = protocol.read_error(response)
            raise InvocationFailed(
                self._shortened(message),
                type=self._shortened(kind)[:_LONGEST_TYPE],
                traceback=traceback and self._shortened(traceback),
                id=inv_id,
            )
        if state is State.CANCELLED:
            raise InvocationCancelled(f"result: job {inv_id!r} was cancelled, so it has no result.")
        if state is None:
            raise UnknownInvocation(
                f"result: job {inv_id!r} not found in namespace {self.namespace!r} at "
                f"{self._client.address.url}. Check the id, the namespace, and which store or control plane "
                "you are using (LAKESHORE_HOME, LAKESHORE_URL)."
            )
        return None

    def _shortened(self, text: str) -> str:
        """Return the text of a failure with secrets removed, truncated for display."""
        text = self._client.secret.scrub(text)
        return text if len(text) <= _LONGEST_TEXT else f"{text[:_LONGEST_TEXT]}… ({len(text):,} characters)"

    def _journal_read(
        self, journal: str, since: int, timeout: float | None, poll: float | None
    ) -> Iterator[tuple[int, bytes]]:
        # `poll` is not needed, because the control plane pushes each frame.
        stream = JournalStream(self._client, self._client.blocking, journal, since=since, timeout=timeout)
        return iterate(stream.rows())

    def look(
        self, journals: Mapping[str, tuple[int, bool]], rows: Mapping[str, int | None], *, hold: float
    ) -> Looked:
        """Wait until any of many journals and jobs changes, and return the changes.

        Parameters
        ----------
        journals : mapping
            For each journal id, the cursor (-1 for the start), and whether the previous call reported the
            journal as finished.
        rows : mapping
            For each job id, the version that the previous call returned, or None in the first call.
        hold : float
            The maximum time to wait, in seconds. The result is empty if nothing changed.

        Raises
        ------
        NotSupported
            If the control plane is too old.
        """
        body = {
            "journals": [[id, since, finished] for id, (since, finished) in journals.items()],
            "rows": [[id, version] for id, version in rows.items()],
            "timeout_s": hold,
        }
        reply = self._request("look", protocol.LOOK, body, expect=(404, 405))
        if reply.error is not None:
            raise self._client.not_supported("look")
        read, found = self._client.read_field, Looked({}, {})
        for id, journal in read("look", reply.body, "journals", dict, {}).items():
            frames = [(seq, data) for seq, data in read("look", journal, "frames", list, [])]
            found.journals[id] = frames, read("look", journal, "finished", bool)
        for id, row in read("look", reply.body, "rows", dict, {}).items():
            found.rows[id] = self._read_change("look", row)
        return found

    def _read_newest(self, rows: Mapping[str, int | None], journals: Mapping[str, int], most: int) -> Newest:
        body = {"rows": list(rows.items()), "journals": list(journals.items()), "most": most}
        response = self._request("newest", protocol.NEWEST, body).body
        read, found = (
            self._client.read_field,
            Newest({}, {}, self._client.read_field("newest", response, "is_all", bool)),
        )
        for id, row in read("newest", response, "rows", dict).items():
            found.rows[id] = self._read_change("newest", row)
        for id, frames in read("newest", response, "journals", dict).items():
            found.journals[id] = [(seq, data) for seq, data in frames]
        return found

    def _read_change(self, method: str, change: Mapping[str, Any]) -> tuple[int, JobRow | None]:
        """Return the version and the row of a changed job in a response."""
        read = self._client.read_field
        return read(method, change, "mark", int), cast(
            "JobRow | None", read(method, change, "row", dict, None)
        )

    # Claim and heartbeat

    def _claim_many(self, spec: ClaimSpec, worker_id: str, n: int, wait: float) -> list[Claimed]:
        return run(self._wait_for_claims(self._client.blocking, spec, worker_id, n, wait))

    async def _wait_for_claims(
        self, transport: Transport, spec: ClaimSpec, worker_id: str, n: int, wait: float
    ) -> list[Claimed]:
        client = self._client
        await LegacyProtocol(client, self._counters).check_order(transport, spec.kind)
        queue = spec.queue
        kept = self._surplus.get((queue, worker_id))
        if kept is not None:
            return self._keep_surplus(n, queue, worker_id, kept)
        call = (queue, worker_id, n)
        nonce = self._pending_nonces.pop(call, None)  # an earlier try of this claim may have been applied
        body = {
            **protocol.spec_body(spec),
            "worker_id": worker_id,
            "namespace": self.namespace,
            "capacity": n,
            "worker": self._presence(worker_id),
            "again": nonce is not None,
            "nonce": nonce or secrets.token_bytes(protocol.NONCE_BYTES),
        }
        now = time.monotonic()
        deadline = now + wait
        # A waiting caller retries on its own, and may need to stop soon.
        until = now + (min(client.timeout, max(wait, 1.0)) if wait else client.timeout)
        backoff, responses = client.backoff(), 0
        while True:
            hold = min(max(0.0, deadline - time.monotonic()), HOLD_SECONDS)
            failure = None
            try:
                reply = await client.request_once(
                    transport, "claim", protocol.POLL, {**body, "timeout_s": hold}, hold=hold
                )
            except RetryableError as error:
                failure = error
            if failure is not None:
                if failure.maybe_applied:
                    body["again"] = True
                    self._pending_nonces[call] = body["nonce"]
                if not await client.wait_to_retry(transport, "claim", failure, backoff, until):
                    raise client.unavailable("claim", failure)
                continue
            claims = self._read_claims("claim", reply.body, queue)
            self._pending_nonces.pop(call, None)
            left = deadline - time.monotonic()
            if claims or left <= 0:
                return self._keep_surplus(n, queue, worker_id, claims)
            body |= {"again": False, "nonce": secrets.token_bytes(protocol.NONCE_BYTES)}
            until = max(until, time.monotonic() + 1.0)
            backoff.reset()
            responses += 1
            await transport.sleep(_pause(responses, left))

    def describe_worker(self, worker_id: str, inventory: Inventory | None) -> None:
        """Send an inventory with the next claim of a worker. See `BasePlane.describe_worker`."""
        if inventory is None:
            self._described.pop(worker_id, None)
        else:
            self._described[worker_id] = inventory, 0.0

    def _presence(self, worker_id: str) -> dict[str, Any]:
        """Return the details of a worker for the list of workers."""
        details = {
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "version": __version__,
            "resumes": True,
            "wire": WIRE_VERSION,
        }
        if (described := self._described.get(worker_id)) is not None:
            details["described"] = True
            if (now := time.monotonic()) >= described[1]:
                details["inventory"] = described[0].to_data()
                self._described[worker_id] = described[0], now + _INVENTORY_SECONDS
        return details

    def _read_claims(self, method: str, response: Mapping[str, Any], queue: str) -> list[Claimed]:
        try:
            claims = protocol.read_commands(response, queue)
        except ValueError as exc:
            problem = str(exc)
        else:
            seqs = protocol.read_next_seqs(response)
            for claimed in claims:
                self._counters.start(claimed.id, claimed.fence, seqs.get(claimed.id))
            return claims
        raise self._client.malformed(method, problem)

    def _keep_surplus(self, n: int, queue: str, worker_id: str, claims: list[Claimed]) -> list[Claimed]:
        """Return `n` claims and buffer the rest. Some control planes return more than requested."""
        self._surplus.pop((queue, worker_id), None)
        if len(claims) > n:
            self._surplus[queue, worker_id] = claims[n:]
        return claims[:n]

    def hand_back(self, queue: str, worker_id: str) -> None:
        """Release the surplus jobs that are buffered for a worker that has stopped claiming."""
        for claimed in self._surplus.pop((queue, worker_id), []):
            try:
                self.release(claimed.id, worker_id, fence=claimed.fence)
            except DispatchError as exc:
                _log.warning(
                    "could not release job %s (%s). It stays claimed until its lease expires.",
                    claimed.id,
                    exc,
                )

    def _heartbeat(self, inv_id: str, worker_id: str, fence: int | None, lease: float) -> None:
        body = {**self._claim_fields(inv_id, worker_id, fence), "lease": lease}
        self._request("heartbeat", protocol.HEARTBEAT, body)

    # Append frames

    def _journal_append(
        self,
        journal: str,
        seq: int | None,
        frame: bytes,
        final: bool,
        worker_id: str | None,
        fence: int | None,
    ) -> int:
        writer = self._writer_fields(journal, worker_id, fence)
        body = {**writer, "seq": seq, "bytes": frame, "final": final}
        if seq is not None:
            return self._append(body)
        if fence is None:
            return self._append_once(body)
        return self._append_fenced(journal, fence, [frame], body, lambda seqs: {**body, "seq": seqs[0]})

    def _journal_extend(
        self, journal: str, frames: list[bytes], worker_id: str | None, fence: int | None
    ) -> int:
        writer = self._writer_fields(journal, worker_id, fence)

        def body(seqs: Sequence[int | None]) -> dict[str, Any]:
            return {**writer, "frames": [[seq, data, False] for seq, data in zip(seqs, frames, strict=True)]}

        unnumbered = body([None] * len(frames))
        if fence is None:
            return self._append_once(unnumbered)
        return self._append_fenced(journal, fence, frames, unnumbered, body)

    def _append(self, body: dict[str, Any], retry_body: dict[str, Any] | None = None) -> int:
        """Append frames, and return the seq of the last one."""
        is_checkpoint = body["invocation_id"].endswith(CHECKPOINT_SUFFIX)
        route = protocol.CHECKPOINT_CHUNK if is_checkpoint else protocol.CHUNK
        reply = self._request("journal_append", route, body, retry_body=retry_body)
        return self._client.read_field("journal_append", reply.body, "seq", int)

    def _append_once(self, body: dict[str, Any]) -> int:
        """Append to a journal that may have other writers. A nonce identifies a retried request."""
        first = {**body, "nonce": secrets.token_bytes(protocol.NONCE_BYTES)}
        return self._append(first, {**first, "again": True})

    def _append_fenced(
        self,
        journal: str,
        fence: int,
        frames: list[bytes],
        body: dict[str, Any],
        with_seqs: Callable[[Sequence[int]], dict[str, Any]],
    ) -> int:
        """Append as the only writer. A retried request specifies the seqs that the first one would get."""
        counter = self._counters.of(journal)
        with counter.lock:
            counter.use_fence(fence)
            seqs = counter.next_seqs(len(frames))
            retry_body = None if seqs is None else with_seqs(seqs)
            if retry_body is not None and counter.unanswered == tuple(frames):
                body = retry_body
            try:
                last = self._append(body, retry_body)
            except PlaneUnavailable:
                counter.unanswered = tuple(frames)
                raise
            counter.appended(last)
            return last

    def _writer_fields(self, journal: str, worker_id: str | None, fence: int | None) -> dict[str, Any]:
        body: dict[str, Any] = {"invocation_id": journal, "namespace": self.namespace}
        if worker_id is not None or fence is not None:
            body |= {"worker_id": worker_id, "fence": fence}
        return body

    def _store_checkpoint(
        self, inv_id: str, worker_id: str, fence: int | None, frame: bytes | None, pieces: int
    ) -> None:
        body = {**self._claim_fields(inv_id, worker_id, fence), "frame": frame, "pieces": pieces}
        own, saved = self._counters.of(inv_id), self._counters.of(inv_id + CHECKPOINT_SUFFIX)
        with own.lock, saved.lock:  # the control plane also writes to both journals
            response = self._request("checkpoint", protocol.CHECKPOINT, body).body
            seqs = self._client.read_field("checkpoint", response, "next_seqs", list)
            if fence is not None:
                own.start(fence, seqs[0])
                saved.start(fence, seqs[-1])

    def _cut_log(self, inv_id: str, worker_id: str, fence: int | None, after: int, before: int) -> None:
        body = {**self._claim_fields(inv_id, worker_id, fence), "after": after, "before": before}
        self._request("cut_log", protocol.CUT_LOG, body)

    # Complete

    def _ack(
        self,
        inv_id: str,
        worker_id: str,
        fence: int | None,
        *,
        result: bytes | None,
        frame: bytes | None,
        next: ClaimSpec | None,
    ) -> Claimed | None:
        body = self._claim_fields(inv_id, worker_id, fence)
        if result is not None:
            body["result_blob"] = result
        return self._end("ack", State.SUCCEEDED, body, frame, next)

    def _nack(
        self,
        inv_id: str,
        worker_id: str,
        fence: int | None,
        *,
        error: str | dict[str, Any],
        retry: bool,
        delay: float,
        frame: bytes | None,
        next: ClaimSpec | None,
    ) -> Claimed | None:
        body = self._claim_fields(inv_id, worker_id, fence)
        body["error"] = protocol.error_body(error, retry=retry)
        if retry and delay:
            body["delay"] = delay
        return self._end("nack", State.QUEUED if retry else State.FAILED, body, frame, next)

    def _release(self, inv_id: str, worker_id: str, fence: int | None) -> None:
        body = self._claim_fields(inv_id, worker_id, fence)
        self._finish("release", protocol.RELEASE, State.QUEUED, body)

    def _end(
        self, method: str, target: State, body: dict[str, Any], frame: bytes | None, next: ClaimSpec | None
    ) -> Claimed | None:
        """Complete a job, sending its final frame and the next claim in the same request."""
        inv_id, worker_id = body["invocation_id"], body["worker_id"]
        body["state"] = str(State.SUCCEEDED if target is State.SUCCEEDED else State.FAILED)
        if frame is not None:
            body["frame"] = frame
        kept = [] if next is None else self._surplus.get((next.queue, worker_id), [])
        if next is not None and not kept:
            body |= {"next": protocol.spec_body(next), "worker": self._presence(worker_id)}
        response = self._finish(method, protocol.ACK, target, body)
        self._counters.forget(inv_id)
        if next is None:
            return None
        claims = kept or self._read_claims(method, response, next.queue)
        claims = self._keep_surplus(1, next.queue, worker_id, claims)
        return claims[0] if claims else None

    def end_many(
        self,
        worker_id: str,
        endings: Sequence[tuple[Claimed, Ending]],
        *,
        next: ClaimSpec | None = None,
        n: int = 1,
    ) -> Ended:
        """Complete several jobs and claim up to `n` others in one request, if the server supports it."""
        if self._has_end_many and endings and not self._surplus:
            body: dict[str, Any] = {
                "namespace": self.namespace,
                "worker_id": worker_id,
                "endings": [protocol.ending_body(*each) for each in endings],
                "capacity": n,
            }
            if next is not None:
                body |= {"next": protocol.spec_body(next), "worker": self._presence(worker_id)}
            try:
                reply = self._request("end_many", protocol.END_MANY, body, expect=(404,))
            except NotSupported:
                self._has_end_many = False
            else:
                if reply.error is None:
                    return self._read_ended(endings, reply.body, next)
                self._has_end_many = False
        return super().end_many(worker_id, endings, next=next, n=n)

    def _read_ended(
        self, endings: Sequence[tuple[Claimed, Ending]], response: Mapping[str, Any], next: ClaimSpec | None
    ) -> Ended:
        for claimed, _ in endings:
            self._counters.forget(claimed.id)
        refused = {
            id: protocol.error_class(409, str(error.get("code")))(str(error.get("message")))
            for id, error in self._client.read_field("end_many", response, "refused", dict).items()
        }
        return Ended([] if next is None else self._read_claims("end_many", response, next.queue), refused)

    def _finish(self, method: str, route: Route, target: State, body: dict[str, Any]) -> Mapping[str, Any]:
        """Send a completion. After a lost response, a 409 counts as success if the first try was applied."""
        reply = self._request(method, route, body, expect=(409,))
        if reply.error is None or (reply.maybe_applied and self._was_applied(method, target, body)):
            return reply.body
        raise reply.error

    def _was_applied(self, method: str, target: State, body: Mapping[str, Any]) -> bool:
        request = state_request(body["invocation_id"], 0.0)
        try:
            response = self._client.request(method, protocol.AWAIT, request, expect=(404,)).body
            state = protocol.read_state(response)
        except (DispatchError, ValueError):
            return False
        if target is State.SUCCEEDED:
            return state is target and (response.get("result_blob") or b"") == body.get("result_blob", b"")
        return state is target

    def _claim_fields(self, inv_id: str, worker_id: str, fence: int | None) -> dict[str, Any]:
        return {
            "invocation_id": inv_id,
            "namespace": self.namespace,
            "worker_id": worker_id,
            "fence": fence,
        }

    def _cancel(self, inv_id: str) -> bool:
        return self._switch("cancel", protocol.CANCEL, inv_id, {State.CANCELLED})

    def _withdraw_job(self, inv_id: str) -> bool:
        try:
            reply = self._request("withdraw", protocol.WITHDRAW, {}, id=inv_id)
        except NotSupported:  # an older server
            return super()._withdraw_job(inv_id)
        is_withdrawn = self._client.read_field("withdraw", reply.body, "ok", bool)
        if is_withdrawn or not reply.maybe_applied:
            return is_withdrawn
        row = self.get(inv_id)  # the try whose response was lost may have been applied
        return row is not None and row["state"] == State.CANCELLED and not row["fence"]

    def _requeue(self, inv_id: str, resume: bool) -> bool:
        route = protocol.RESUME if resume else protocol.REQUEUE
        return self._switch("requeue", route, inv_id, {State.QUEUED, State.RUNNING})

    def _switch(self, method: str, route: Route, inv_id: str, states: set[State]) -> bool:
        """Change a job's state. `states` are the states that the job can be in after the change."""
        reply = self._request(method, route, {}, id=inv_id, expect=(404,))
        changed = self._client.read_field(method, reply.body, "ok", bool, False)
        if changed or not reply.maybe_applied:
            return changed
        row = self.get(inv_id)
        return row is not None and row["state"] in states  # the try with the lost response was applied

    # Read, list and delete

    def _get(self, inv_id: str) -> JobRow | None:
        row = self._request("get", protocol.GET, id=inv_id, expect=(404,)).body
        if row and (row.get("id") != inv_id or not isinstance(row.get("state"), str)):
            raise self._client.malformed("get", f"the data for job {inv_id!r} has an invalid id or state")
        return cast(JobRow, {**_EMPTY_ROW, **row}) if row else None

    def _envelope(self, inv_id: str) -> bytes | None:
        response = self._request("envelope", protocol.ENVELOPE, id=inv_id, expect=(404,)).body
        return self._client.read_field("envelope", response, "envelope", bytes) if response else None

    def _count(self, queue: str, state: str) -> int:
        response = self._request("count", protocol.COUNT, {"state": state}, queue=queue).body
        return self._client.read_field("count", response, "count", int)

    def _queues(self) -> dict[str, dict[str, int]]:
        response = self._request("queues", protocol.QUEUES).body
        return self._client.read_field("queues", response, "queues", dict)

    def _invocations(self, search: Search, limit: int, before: str | None) -> list[JobRow]:
        query = {**asdict(search), "limit": limit, "before": before}
        is_plain = search == Search(queue=search.queue, state=search.state)
        if is_plain:
            query = {name: query[name] for name in ("queue", "state", "limit", "before")}
        route = protocol.INVOCATIONS if is_plain else protocol.SEARCH
        response = self._request("invocations", route, query).body
        return self._client.read_field("invocations", response, "invocations", list)

    def listings(self, wanted: Sequence[Listing]) -> list[list[JobRow]]:
        """Return the jobs of each listing, in one request if the server supports it."""
        if self._has_search_many:
            body = {"searches": [each._asdict() for each in wanted]}
            try:
                response = self._request("invocations", protocol.SEARCH_MANY, body).body
            except NotSupported:
                self._has_search_many = False
            else:
                return self._client.read_field("invocations", response, "listings", list)
        return super().listings(wanted)

    def _workers(self, queue: str | None) -> list[WorkerRow]:
        response = self._request("workers", protocol.WORKERS, {"queue": queue}).body
        return self._client.read_field("workers", response, "workers", list)

    def described_workers(self, queue: str) -> list[DescribedWorker]:
        """Return the present workers that have an inventory. See `BasePlane.described_workers`."""
        method, read = "described_workers", self._client.read_field
        response = self._request(method, protocol.INVENTORIES, {"queue": check_name(queue, "queue")}).body
        try:
            found = read(method, response, "inventories", dict)
            inventories = {digest: Inventory.from_data(data) for digest, data in found.items()}
            return [
                DescribedWorker(row["worker_id"], row["host"], row["is_busy"], inventories[row["inventory"]])
                for row in read(method, response, "workers", list)
            ]
        except (KeyError, TypeError, ValueError) as exc:
            problem = f"{type(exc).__name__}: {exc}"
        raise self._client.malformed(method, problem)

    def holders(self) -> list[Holder]:
        """Return the holders that are alive. See `BasePlane.holders`."""
        response = self._request("holders", protocol.HOLDERS).body
        try:
            return list(map(Holder.from_data, self._client.read_field("holders", response, "holders", list)))
        except ValueError as exc:
            problem = str(exc)
        raise self._client.malformed("holders", problem)

    def report_holder(self, holder: Holder) -> bool:
        """Record or renew a holder. See `BasePlane.report_holder`."""
        response = self._request("report_holder", protocol.HOLDER_REPORT, holder._asdict()).body
        return self._client.read_field("report_holder", response, "released", bool)

    def forget_holder(self, queue: str, worker_id: str) -> None:
        """Delete the record of a holder. See `BasePlane.forget_holder`."""
        self._request("forget_holder", protocol.HOLDER_FORGET, {"queue": queue, "worker_id": worker_id})

    def release_holder(self, queue: str, worker_id: str, process: str) -> bool:
        """Ask a holder to end a process. See `BasePlane.release_holder`."""
        body = {"queue": check_name(queue, "queue"), "worker_id": worker_id, "process": process}
        response = self._request("release_holder", protocol.HOLDER_RELEASE, body).body
        return self._client.read_field("release_holder", response, "ok", bool)

    def _prune(self, older_than: float, states: list[str], limit: int | None) -> int:
        body = {"older_than": older_than, "states": states, "limit": limit}
        response = self._request("prune", protocol.PRUNE, body).body
        return self._client.read_field("prune", response, "count", int)

    def _space(self, n_jobs: int) -> Space:
        response = self._request("space", protocol.SPACE, {"n_jobs": n_jobs}).body
        with contextlib.suppress(KeyError, TypeError):
            return Space.from_data(response)
        raise self._client.malformed("space", "a size is missing")

    def _prunable(self, older_than: float, states: list[str]) -> Removal:
        return self._removal("prunable", protocol.PRUNABLE, {"older_than": older_than, "states": states})

    def _delete(self, ids: list[str], dry_run: bool) -> Removal:
        return self._removal("delete", protocol.DELETE, {"ids": ids, "dry_run": dry_run})

    def _drop_superseded(self, dry_run: bool) -> Removal:
        return self._removal("drop_superseded", protocol.SUPERSEDED, {"dry_run": dry_run})

    def _delete_unknown_files(self, older_than: float, dry_run: bool, quick: bool) -> int:
        body = {"older_than": older_than, "dry_run": dry_run, "quick": quick}
        return self._removal("delete_unknown_files", protocol.UNKNOWN_FILES, body).freed_bytes

    def _removal(self, method: str, route: Route, body: Mapping[str, Any]) -> Removal:
        response = self._request(method, route, body).body
        return Removal(
            n_jobs=self._client.read_field(method, response, "n_jobs", int),
            freed_bytes=self._client.read_field(method, response, "freed_bytes", int),
            refused=self._client.read_field(method, response, "refused", dict),
        )

    def _journal_trim(self, journal: str, keep_last: int) -> int:
        response = self._request("journal_trim", protocol.TRIM, {"keep_last": keep_last}, id=journal).body
        return self._client.read_field("journal_trim", response, "count", int)

    def _change_tags(self, inv_id: str, add: tuple[str, ...], remove: tuple[str, ...]) -> list[str]:
        response = self._request("tag", protocol.TAG, {"add": add, "remove": remove}, id=inv_id).body
        return self._client.read_field("tag", response, "tags", list)

    def page_link(self) -> str:
        """Return a single-use URL that opens the control plane's web page. The URL contains no token.

        Raises
        ------
        NotSupported
            If the control plane is too old. Its page asks for the token instead.
        """
        response = self._request("page_link", protocol.PAGE_CODE).body
        code = self._client.read_field("page_link", response, "code", str)
        return f"{self.url}/#enter={code}"


class AsyncWaits:
    """Awaitable versions of `result`, `claim`, `claim_many` and `journal_read` for one `HttpDispatch`.

    They behave like the blocking methods. Cancelling a wait closes its connection. If a job was claimed at
    that moment, the control plane takes it back when it notices the disconnect, or when the lease expires.
    """

    def __init__(self, plane: HttpDispatch, transport: AsyncTransport) -> None:
        self._plane, self._transport = plane, transport

    async def result(self, inv_id: str, *, timeout: float | None = 30.0, poll: float | None = None) -> bytes:
        """Wait for a job to finish and return its serialized result. See `Plane.result`."""
        check_id(inv_id)
        return await self._plane._wait_for_result(self._transport, inv_id, *check_wait(timeout, poll))

    async def claim(self, queue: str, worker_id: str, **options: Any) -> Claimed | None:
        """Claim the next job that is due, waiting up to `wait` seconds. See `Plane.claim`."""
        claims = await self.claim_many(queue, worker_id, 1, **options)
        return claims[0] if claims else None

    async def claim_many(
        self,
        queue: str,
        worker_id: str,
        n: int,
        *,
        kind: str = "fifo",
        temperature: float = 1.0,
        lease: float = 30.0,
        wait: float = 0.0,
    ) -> list[Claimed]:
        """Claim up to `n` jobs in one transaction. See `Plane.claim_many`."""
        spec = check_claim(ClaimSpec(queue, kind, temperature, lease), worker_id, n, wait)
        return await self._plane._wait_for_claims(self._transport, spec, worker_id, n, wait)

    async def journal_read(
        self, inv_id: str, *, since: int = -1, timeout: float | None = 30.0, poll: float | None = None
    ) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yield ``(seq, frame)`` after `since` until the journal is finished. See `Plane.journal_read`."""
        check_name(inv_id, "journal id")
        check_whole(since, "since", -1)
        timeout, _ = check_wait(timeout, poll)
        stream = JournalStream(self._plane._client, self._transport, inv_id, since=since, timeout=timeout)
        async with aclosing(stream.rows()) as rows:
            async for row in rows:
                yield row


def _pause(responses: int, left: float, poll: float | None = None) -> float:
    """Return the pause after a response that came early. It grows each time, up to `poll`."""
    return min(poll or 1.0, 0.02 * 2.0 ** min(responses, 6), left)


def _token_for(url: str) -> str | None:
    """Return this process's token for a control plane."""
    environment = settings.read()
    applies = environment.token is not None
    if applies and environment.url is not None:
        try:
            applies = origin(environment.url) == origin(url)
        except ValueError:
            applies = False  # an invalid URL matches nothing
    return environment.token if applies else stored_token(environment.home, url)
