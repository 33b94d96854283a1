"""`HttpDispatch`: the plane that talks to a control plane over HTTP.

The methods that wait (`result`, `claim`, `journal_read`) are coroutines over a transport, so the same code
serves both blocking callers and event loops. See `BlockingTransport` in connection.py.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import asdict, replace
from pathlib import Path, PurePath
from typing import Any, Final, cast

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes import protocol
from lakeshore.planes.base import Newest
from lakeshore.planes.content.folder import PIECE_BYTES, ContentFolder, Piece
from lakeshore.planes.content.store import ContentStore, Use, cache_of
from lakeshore.planes.contract import (
    CHECKPOINT_SUFFIX,
    SIBLINGS,
    Claimed,
    ClaimSpec,
    JobRow,
    Need,
    check_claim,
    check_id,
    check_name,
    check_number,
    check_wait,
    check_whole,
)
from lakeshore.planes.hosted import HostedPlane
from lakeshore.planes.http.access import Address, Secret, stored_token
from lakeshore.planes.http.base import FrameCounters, HttpBase
from lakeshore.planes.http.client import HttpClient
from lakeshore.planes.http.connection import AsyncTransport, HttpxConnection, Tunnel, run
from lakeshore.planes.http.files import FileTransfers
from lakeshore.planes.http.jobs import HttpJobs
from lakeshore.planes.http.stream import JournalStream, iterate
from lakeshore.planes.http.workers import HttpWorkers
from lakeshore.planes.limits import Limits, NameLimits
from lakeshore.planes.remote import Looked
from lakeshore.planes.schedules import Schedule
from lakeshore.wire.content import size_of
from lakeshore.wire.large import LARGE

_LARGEST_PUT: Final = 32 * 1024 * 1024
_RELEASE_SECONDS: Final = 3.0
"""The seconds that a failed or interrupted submit tries to release its upload, which otherwise expires."""


class HttpRules(HttpBase):
    """The part of `HttpDispatch` that handles dependencies, limits and schedules."""

    _next_due = math.inf

    def _read_needs(self, inv_id: str) -> list[Need]:
        return self._read_rows("needs", Need, self._ask("needs", list, "needs", protocol.NEEDS, id=inv_id))

    def _read_limits(self, queue: str | None) -> dict[str, Limits]:
        rows = self._ask("limits", dict, "limits", protocol.LIMITS, {"queue": queue})
        limits = {}
        for (its_queue, row), own in zip(
            rows.items(), self._read_rows("limits", Limits, rows.values()), strict=True
        ):
            names = self._client.read_field("limits", row, "names", dict)
            of_names = self._read_rows("limits", NameLimits, names.values())
            limits[its_queue] = replace(own, names=dict(zip(names, of_names, strict=True)))
        return limits

    def _set_limits(self, queue: str, limits: Limits) -> None:
        body = {"queue": queue, **asdict(limits)}
        del body["names"]
        self._request("set_limits", protocol.SET_LIMITS, body)

    def _change_limits(self, queue: str, changes: Mapping[str, Any], name: str | None) -> None:
        body = {**changes, "queue": queue}
        if name is not None:
            body["name"] = name
        self._request("change_limits", protocol.CHANGE_LIMITS, body)

    def _set_name_limits(self, queue: str, name: str, limits: NameLimits) -> None:
        self._request(
            "set_name_limits", protocol.SET_NAME_LIMITS, {"queue": queue, "name": name, **asdict(limits)}
        )

    def schedules(self) -> list[Schedule]:
        """Return all schedules, sorted by name."""
        rows = self._ask("schedules", list, "schedules", protocol.SCHEDULES)
        schedules = self._read_rows("schedules", Schedule, rows)
        schedules = [replace(each, tags=tuple(each.tags)) for each in schedules]
        self._next_due = min((each.next_at for each in schedules if not each.paused), default=math.inf)
        return schedules

    def _set_schedule(self, schedule: Schedule) -> float:
        self._client.check_readable("set_schedule", [schedule.envelope])
        return self._ask("next_at", float, "set_schedule", protocol.SET_SCHEDULE, asdict(schedule))

    def _swap_schedule(self, schedule: Schedule, expected: bytes | None) -> float | None:
        self._client.check_readable("swap_schedule", [schedule.envelope])
        body = {**asdict(schedule), "expected": expected}
        response = self._request("swap_schedule", protocol.SWAP_SCHEDULE, body).body
        return self._client.read_field("swap_schedule", response, "next_at", float, None)

    def _pause_schedule(self, name: str, paused: bool) -> bool:
        return self._ask(
            "ok", bool, "pause_schedule", protocol.PAUSE_SCHEDULE, {"name": name, "paused": paused}
        )

    def _remove_schedule(self, name: str) -> bool:
        reply = self._request("remove_schedule", protocol.REMOVE_SCHEDULE, {"name": name})
        return self._client.read_field("remove_schedule", reply.body, "ok", bool) or reply.maybe_applied

    def run_schedule(self, name: str, inv_id: str) -> bool:
        """Have the server submit a schedule's job for the schedule's owner. Return False if there is none."""
        body = {"name": name, "invocation_id": inv_id}
        return self._ask("ok", bool, "run_schedule", protocol.RUN_SCHEDULE, body)

    def submit_due(self) -> float:
        """Return the seconds until the next scheduled time, as of the last call to `schedules`.

        Workers call this often. It sends no request, because the control plane submits scheduled jobs itself.
        """
        return max(0.0, self._next_due - time.time())


class HttpJournals(HttpBase):
    """The part of `HttpDispatch` that reads and writes journals."""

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
        read = self._client.read_field
        found = Newest({}, {}, read("newest", response, "is_all", bool))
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
        return self._ask("seq", int, "journal_append", route, body, retry_body=retry_body)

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
        body: dict[str, Any] = {"invocation_id": journal, "namespace": self._client.namespace}
        if worker_id is not None or fence is not None:
            body |= {"worker_id": worker_id, "fence": fence}
        return body

    def _store_checkpoint(
        self, inv_id: str, worker_id: str, fence: int | None, frame: bytes | None, pieces: int
    ) -> None:
        body = {**self._claim_fields(inv_id, worker_id, fence), "frame": frame, "pieces": pieces}
        own, saved = self._counters.of(inv_id), self._counters.of(inv_id + CHECKPOINT_SUFFIX)
        with own.lock, saved.lock:  # the control plane also writes to both journals
            seqs = self._ask("next_seqs", list, "checkpoint", protocol.CHECKPOINT, body)
            if fence is not None:
                own.start(fence, seqs[0])
                saved.start(fence, seqs[1 + SIBLINGS.index(CHECKPOINT_SUFFIX)])

    def _cut_log(self, inv_id: str, worker_id: str, fence: int | None, after: int, before: int) -> None:
        body = {**self._claim_fields(inv_id, worker_id, fence), "after": after, "before": before}
        self._request("cut_log", protocol.CUT_LOG, body)

    def _journal_trim(self, journal: str, keep_last: int) -> int:
        return self._ask("count", int, "journal_trim", protocol.TRIM, {"keep_last": keep_last}, id=journal)


class HttpDispatch(FileTransfers, HttpJobs, HttpJournals, HttpRules, HttpWorkers, HostedPlane):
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
    or ``SSL_CERT_DIR`` if set, and also against ``LAKESHORE_CA_FILE``.
    ``HTTPS_PROXY`` and ``NO_PROXY`` are honoured, except for loopback addresses.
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
        self._pending_nonces = {}
        self._surplus = {}
        self._described = {}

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

    def _reading_for(self, job: str) -> HttpDispatch:
        """Return a client that reads keys as the owner of a job would."""
        reader = self.with_timeout(self.timeout)
        reader._reading_job = job
        return reader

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

    def page_link(self) -> str:
        """Return a single-use URL that opens the control plane's web page. The URL contains no token.

        Raises
        ------
        NotSupported
            If the control plane is too old. Its page asks for the token instead.
        """
        code = self._ask("code", str, "page_link", protocol.PAGE_CODE)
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


def _token_for(url: str) -> str | None:
    """Return this process's token for a control plane."""
    environment = settings.read_for(url)
    return environment.token or stored_token(environment.home, url)


class RemoteContent(ContentStore):
    """The content of one namespace of a control plane."""

    def __init__(self, client: HttpClient) -> None:
        self._client = client

    def is_available(self) -> bool:
        """Return whether the control plane stores content. The response is cached."""
        client = self._client
        if client.stores_content is None:
            is_legacy = run(client.is_legacy(client.blocking, "content"))
            if not is_legacy:
                limits = client.request("content", protocol.CONTENT).body
                client.put_limit = client.read_field("content", limits, "put_limit", int, 0)
            client.stores_content = not is_legacy
        return client.stores_content

    def largest_write(self) -> int:
        """Return the size of the largest piece. See `ContentStore.largest_write`."""
        self.is_available()
        return min(self._client.put_limit, _LARGEST_PUT) or PIECE_BYTES

    @property
    def folder(self) -> ContentFolder:
        """This machine's cache."""
        return cache_of(self._client.address.url, self._client.namespace)

    def hold(self, use: Use, names: Collection[str]) -> dict[str, int]:
        """Keep content from being pruned. See `ContentStore.hold`."""
        body = {**use._asdict(), "names": list(names)}
        answer = self._client.request("content", protocol.CONTENT_HOLD, body).body
        missing = self._client.read_field("content", answer, "missing", dict)
        return {name: self._offset(missing, name, name) or 0 for name in names if name in missing}

    def release(self, use: Use, keep: Collection[str] = ()) -> None:
        """Release the content of a use. See `ContentStore.release`."""
        client = self._client.with_timeout(_RELEASE_SECONDS) if use.kind == "upload" else self._client
        client.request("content", protocol.CONTENT_RELEASE, {**use._asdict(), "names": list(keep)})

    def write(self, name: str, start: int, data: Piece) -> int | None:
        """Append a piece. See `ContentStore.write`."""
        client = self._reading_all(name) if start + len(data) == size_of(name) else self._client
        body = {"name": name, "start": start, "bytes": data}
        if self._client.put_limit and len(data) > LARGE:
            reply = client.request("content", protocol.CONTENT_PUT, body)
        else:
            reply = client.request("content", protocol.CONTENT_WRITE, body)
        return self._offset(reply.body, "received", name)

    def read(self, name: str, start: int) -> bytes:
        """Return a piece. See `ContentStore.read`."""
        answer = self._client.request("content", protocol.CONTENT_READ, {"name": name, "start": start}).body
        return self._client.read_field("content", answer, "bytes", bytes)

    def check(self, name: str) -> bool:
        """Ask the control plane to verify content. See `ContentStore.check`."""
        answer = self._reading_all(name).request("content", protocol.CONTENT_CHECK, {"name": name}).body
        return self._client.read_field("content", answer, "sound", bool)

    def _reading_all(self, name: str) -> HttpClient:
        """Return a client whose timeout is long enough for the server to hash the whole content."""
        return self._client.with_timeout(self._client.timeout + size_of(name) / protocol.SLOWEST_CHECK)

    def _offset(self, answer: dict[str, Any], field: str, name: str) -> int | None:
        offset: int | None = self._client.read_field("content", answer, field, int, None)
        if offset is not None and not 0 <= offset <= size_of(name):
            raise self._client.malformed(
                "content",
                f"the server reported an impossible upload offset of {offset} for {size_of(name)} bytes "
                "of data",
            )
        return offset
