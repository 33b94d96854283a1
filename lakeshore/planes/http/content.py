"""The client for a control plane's content store. Each request transfers one piece and is safe to retry."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from lakeshore.planes import protocol
from lakeshore.planes.content.folder import PIECE_BYTES, ContentFolder, Piece
from lakeshore.planes.content.store import ContentStore, Use, cache_of
from lakeshore.planes.http.client import HttpClient
from lakeshore.planes.http.connection import run
from lakeshore.wire.content import size_of
from lakeshore.wire.large import LARGE

_LARGEST_PUT: Final = 32 * 1024 * 1024
_RELEASE_SECONDS: Final = 3.0
"""The seconds that a failed or interrupted submit tries to release its upload, which otherwise expires."""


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
