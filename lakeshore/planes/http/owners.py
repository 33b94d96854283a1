"""The HTTP client's methods for the owners of jobs."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final, NamedTuple, Self
from weakref import WeakKeyDictionary

from lakeshore.errors import NotSupported
from lakeshore.planes import protocol
from lakeshore.planes.http.base import HttpBase
from lakeshore.planes.http.connection import HttpxConnection
from lakeshore.planes.owners import OwnerCount


class _Caller(NamedTuple):
    """Whether a server knows owners, and the user of the client's token."""

    knows_owners: bool
    user: str | None = None
    is_member: bool = False
    former: str | None = None
    """The hashes of the replaced tokens, which change when the client reads a new token from its file."""


_callers: Final[WeakKeyDictionary[HttpxConnection, _Caller]] = WeakKeyDictionary()
"""The answers by connection, which a client shares with the results of its `with_timeout`."""


class HttpOwners(HttpBase):
    """The part of `HttpDispatch` that asks who the caller is, and whose jobs are waiting."""

    def token_user(self) -> str | None:
        """Return the user of this client's token, or None if the token is not a personal one."""
        return self._ask_caller().user if self._client.secret.source else None

    def _may_change(self, owner: str | None) -> bool:
        return self.token_user() in (None, owner) or not self._ask_caller().is_member

    def _member_name(self) -> str | None:
        return None if self._may_change(None) else self.token_user()

    def check_fair_order(self) -> None:
        """Raise `NotSupported` if the server lacks the claim order "fair"."""
        if not self._ask_caller().knows_owners:
            _callers.pop(self._client.connection, None)  # the server may be upgraded before the next try
            raise NotSupported(
                f"the control plane at {self._client.address.url} does not support fair claims. Upgrade it, "
                "or start the worker without --fair."
            )

    @contextlib.contextmanager
    def pruning_only(self, owner: str | None) -> Iterator[Self]:
        """Yield a client that prunes the jobs of one owner. See `BasePlane.pruning_only`."""
        if owner is not None and not self._ask_caller().knows_owners:  # it would prune all jobs
            raise NotSupported(
                f"nothing was pruned, because the control plane at {self._client.address.url} is too old to "
                "know the owners of jobs."
            )
        limited = object.__new__(type(self))  # a client refuses `copy.copy`, like pickling
        vars(limited).update(vars(self))
        limited._pruned_owner = owner or "*"
        yield limited

    def _ask_caller(self) -> _Caller:
        caller = _callers.get(self._client.connection)
        former = self._client.secret.headers().get(protocol.FORMER)
        if caller is None or caller.former != former:
            try:
                response = self._request("token_user", protocol.CALLER).body
                user = self._client.read_field("token_user", response, "user", str, None)
                caller = _Caller(True, user, bool(response.get("is_member")))
            except NotSupported:
                caller = _Caller(False)
            _callers[self._client.connection] = caller._replace(former=former)
        return caller

    def _jobs_ahead(self, inv_id: str) -> int | None:
        response = self._request("jobs_ahead", protocol.AHEAD, id=inv_id).body
        return self._client.read_field("jobs_ahead", response, "count", int, None)

    def owner_counts(self) -> list[OwnerCount]:
        """Count the queued and running jobs, by queue and owner."""
        rows = self._ask("owners", list, "owner_counts", protocol.OWNERS)
        return self._read_rows("owner_counts", OwnerCount, rows)
