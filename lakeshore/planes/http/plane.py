"""`HttpDispatch`: the plane that talks to a control plane over HTTP.

The methods that wait (`result`, `claim`, `journal_read`) are coroutines over a transport, so the same code
serves both blocking callers and event loops. See `BlockingTransport` in connection.py.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path, PurePath
from typing import Any

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.planes import protocol
from lakeshore.planes.contract import (
    Claimed,
    ClaimSpec,
    check_claim,
    check_id,
    check_name,
    check_number,
    check_wait,
    check_whole,
)
from lakeshore.planes.hosted import HostedPlane
from lakeshore.planes.http.access import Address, Secret, origin, stored_token
from lakeshore.planes.http.client import HttpClient
from lakeshore.planes.http.connection import AsyncTransport, HttpxConnection, Tunnel
from lakeshore.planes.http.content import RemoteContent
from lakeshore.planes.http.files import FileTransfers
from lakeshore.planes.http.frame_counters import FrameCounters
from lakeshore.planes.http.jobs import HttpJobs
from lakeshore.planes.http.journals import HttpJournals
from lakeshore.planes.http.rules import HttpRules
from lakeshore.planes.http.stream import JournalStream
from lakeshore.planes.http.workers import HttpWorkers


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
    environment = settings.read()
    applies = environment.token is not None
    if applies and environment.url is not None:
        try:
            applies = origin(environment.url) == origin(url)
        except ValueError:
            applies = False  # an invalid URL matches nothing
    return environment.token if applies else stored_token(environment.home, url)
