"""The HTTP client's methods for the owners of jobs."""

from __future__ import annotations

from typing import NamedTuple

from lakeshore.errors import NotSupported
from lakeshore.planes import protocol
from lakeshore.planes.http.base import HttpBase
from lakeshore.planes.owners import OwnerCount


class _Caller(NamedTuple):
    """Whether a server knows owners, and the user of the client's token."""

    knows_owners: bool
    user: str | None = None


class HttpOwners(HttpBase):
    """The part of `HttpDispatch` that asks who the caller is, and whose jobs are waiting."""

    _caller: _Caller | None = None

    def token_user(self) -> str | None:
        """Return the user of this client's token, or None if the token is not a personal one."""
        return self._ask_caller().user if self._client.secret.source else None

    def check_fair_order(self) -> None:
        """Raise `NotSupported` if the server lacks the claim order "fair"."""
        if not self._ask_caller().knows_owners:
            self._caller = None  # the server may be upgraded before the next try
            raise NotSupported(
                f"the control plane at {self._client.address.url} is too old for fair claims, so upgrade it "
                "to lakeshore 0.5 or start the worker without --fair."
            )

    def _ask_caller(self) -> _Caller:
        caller = self._caller
        if caller is None:
            try:
                response = self._request("token_user", protocol.CALLER).body
                caller = _Caller(True, self._client.read_field("token_user", response, "user", str, None))
            except NotSupported:
                caller = _Caller(False)
            self._caller = caller
        return caller

    def _jobs_ahead(self, inv_id: str) -> int | None:
        response = self._request("jobs_ahead", protocol.AHEAD, id=inv_id).body
        return self._client.read_field("jobs_ahead", response, "count", int, None)

    def owner_counts(self) -> list[OwnerCount]:
        """Count the queued and running jobs, by queue and owner."""
        rows = self._ask("owners", list, "owner_counts", protocol.OWNERS)
        return self._read_rows("owner_counts", OwnerCount, rows)
