"""What all parts of `HttpDispatch` share: the client, and how a request is sent."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, TypeVar

from lakeshore.planes.base import BasePlane
from lakeshore.planes.http.client import HttpClient, Reply
from lakeshore.planes.http.connection import run
from lakeshore.planes.http.frame_counters import FrameCounters
from lakeshore.planes.http.legacy import LegacyProtocol, needs_translation
from lakeshore.planes.protocol import Route

T = TypeVar("T")


class HttpBase(BasePlane):
    """The base class of the parts of `HttpDispatch`."""

    _client: HttpClient
    _counters: FrameCounters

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

    def _ask(
        self,
        field: str,
        kind: type[T],
        method: str,
        route: Route,
        body: Mapping[str, Any] | None = None,
        **names: Any,
    ) -> T:
        """Send a request, and return one field of its response."""
        response = self._request(method, route, body, **names).body
        return self._client.read_field(method, response, field, kind)

    def _read_rows(self, method: str, kind: type[T], rows: Iterable[Any]) -> list[T]:
        """Convert the rows of a response to objects, ignoring fields that this version does not know."""
        try:
            return [kind(**{name: row[name] for name in kind.__annotations__}) for row in rows]
        except (TypeError, KeyError, ValueError) as exc:
            problem = f"{type(exc).__name__}: {exc}"
        raise self._client.malformed(method, problem)

    def _claim_fields(self, inv_id: str, worker_id: str, fence: int | None) -> dict[str, Any]:
        return {
            "invocation_id": inv_id,
            "namespace": self._client.namespace,
            "worker_id": worker_id,
            "fence": fence,
        }


def poll_pause(responses: int, left: float, poll: float | None = None) -> float:
    """Return the pause after a response that came early. It grows each time, up to `poll`."""
    return min(poll or 1.0, 0.02 * 2.0 ** min(responses, 6), left)
