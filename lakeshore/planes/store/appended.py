"""Hash the rows of a content as they are inserted, so that verifying them needs no second transfer."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from lakeshore.base.caching import remember
from lakeshore.wire.content import new_hash

_MOST_UPLOADS: Final = 1000


class _Prefix(NamedTuple):
    """The hasher that has seen the first `n_bytes` bytes of a content."""

    digest: Any
    n_bytes: int


_prefixes: dict[tuple[str, str, str], _Prefix] = {}


class AppendedHashes:
    """The hashes of the uploads to a namespace whose pieces this process has all inserted, in order."""

    def __init__(self, address: str, ns: str) -> None:
        self._scope = (address, ns)

    def add(self, name: str, start: int, data: bytes) -> None:
        """Record a piece that has been inserted."""
        prefix = self._take(name)  # so that no other thread uses the hasher meanwhile
        if start == 0:
            prefix = _Prefix(new_hash(), 0)
        if prefix is None or prefix.n_bytes != start:
            return
        prefix.digest.update(data)
        # Without a limit, abandoned uploads would never be removed.
        remember(
            _prefixes, (*self._scope, name), _Prefix(prefix.digest, start + len(data)), most=_MOST_UPLOADS
        )

    def matches(self, name: str) -> bool:
        """End an upload, and return whether its pieces are known to match its name."""
        prefix = self._take(name)
        return prefix is not None and f"{prefix.digest.hexdigest()}-{prefix.n_bytes}" == name

    def forget(self, names: Iterable[str]) -> None:
        """Forget what is known about these uploads."""
        for name in names:
            self._take(name)

    def _take(self, name: str) -> _Prefix | None:
        return _prefixes.pop((*self._scope, name), None)
