"""The HTTP client's methods for those who submit jobs."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final, cast

from lakeshore.errors import (
    DispatchError,
    InvocationCancelled,
    InvocationFailed,
    UnknownInvocation,
    WaitTimeout,
)
from lakeshore.planes import protocol
from lakeshore.planes.contract import JobRow, Submission, check_id
from lakeshore.planes.http.base import HttpBase, poll_pause
from lakeshore.planes.http.client import RetryableError, state_request
from lakeshore.planes.http.connection import Transport, run
from lakeshore.planes.protocol import HOLD_SECONDS, Route
from lakeshore.planes.search import Listing, Search
from lakeshore.planes.space import Removal, Space
from lakeshore.states import State

_POLL_SECONDS: Final = 2.0
"""The minimum time for which `result` retries during an outage, even with a shorter timeout."""
_LONGEST_TEXT: Final = 64 * 1024
"""The maximum number of characters kept from a failed job's message and traceback."""
_LONGEST_TYPE: Final = 200
_EMPTY_ROW: Final[dict[str, Any]] = {
    **dict.fromkeys(("id", "ns", "queue", "state")),
    "priority": 0.0,
    **dict.fromkeys(("key", "result", "error", "traceback", "worker_id")),
    **dict.fromkeys(("attempt", "fence", "losses"), 0),
    **dict.fromkeys(
        ("parent", "submitted_at", "not_before", "lease_expires_at", "started_at", "finished_at")
    ),
}


class HttpJobs(HttpBase):
    """The part of `HttpDispatch` that submits, awaits, cancels, lists and deletes jobs."""

    def _submit(self, queue: str, job: Submission) -> str:
        if job.after or job.after_any or job.tags:
            return self._submit_many(queue, [job], "submit")[0]
        self._client.check_readable("submit", [job.envelope])
        id = self._ask("invocation_id", str, "submit", protocol.SUBMIT, protocol.submit_body(queue, job))
        return self._client.parse("submit", check_id, id, "invocation_id")

    def _submit_many(self, queue: str, jobs: list[Submission], method: str = "submit_many") -> list[str]:
        self._client.check_readable(method, (job.envelope for job in jobs))
        body = {"queue": queue, "items": [protocol.submit_body(queue, job) for job in jobs]}
        is_graph = any(job.after or job.after_any or job.tags for job in jobs)
        route = protocol.SUBMIT_GRAPH if is_graph else protocol.SUBMIT_MANY
        ids = self._ask("invocation_ids", list, method, route, body)
        return [self._client.parse(method, check_id, id, "invocation_id") for id in ids]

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
                    "The job is still queued or running. To wait without a limit, pass timeout=None."
                )
            await transport.sleep(poll_pause(responses, left, poll))

    def _result_in(self, inv_id: str, response: Mapping[str, Any]) -> bytes | None:
        """Return the result in a response, or None if the job is unfinished. Raise if it has no result."""
        state = self._client.parse("result", protocol.read_state, response)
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
                f"result: job {inv_id!r} not found in namespace {self._client.namespace!r} at "
                f"{self._client.address.url}. Check the id, the namespace, and which store or control plane "
                "you are using (LAKESHORE_HOME, LAKESHORE_URL)."
            )
        return None

    def _shortened(self, text: str) -> str:
        """Return the text of a failure with secrets removed, truncated for display."""
        text = self._client.secret.scrub(text)
        return text if len(text) <= _LONGEST_TEXT else f"{text[:_LONGEST_TEXT]}… ({len(text):,} characters)"

    def _cancel(self, inv_id: str) -> bool:
        return self._switch("cancel", protocol.CANCEL, inv_id, {State.CANCELLED})

    def _interrupt(self, inv_id: str, fence: int, at: float) -> bool:
        return self._ask("ok", bool, "interrupt", protocol.INTERRUPT, {"fence": fence, "at": at}, id=inv_id)

    def _save_post_mortem(self, inv_id: str, worker_id: str, fence: int | None, data: bytes) -> None:
        body = {**self._claim_fields(inv_id, worker_id, fence), "data": data}
        self._request("save_post_mortem", protocol.SAVE_POST_MORTEM, body)

    def _post_mortem(self, inv_id: str) -> tuple[bytes, bool] | None:
        response = self._request("post_mortem", protocol.POST_MORTEM, id=inv_id).body
        data = self._client.read_field("post_mortem", response, "data", bytes, None)
        return None if data is None else (data, self.trusted)

    def _withdraw_job(self, inv_id: str) -> bool:
        reply = self._request("withdraw", protocol.WITHDRAW, {}, id=inv_id)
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

    def _change_tags(self, inv_id: str, add: tuple[str, ...], remove: tuple[str, ...]) -> list[str]:
        return self._ask("tags", list, "tag", protocol.TAG, {"add": add, "remove": remove}, id=inv_id)

    def _get(self, inv_id: str) -> JobRow | None:
        row = self._request("get", protocol.GET, id=inv_id, expect=(404,)).body
        if row and (row.get("id") != inv_id or not isinstance(row.get("state"), str)):
            raise self._client.malformed("get", f"the data for job {inv_id!r} has an invalid id or state")
        return cast(JobRow, {**_EMPTY_ROW, **row}) if row else None

    def _envelope(self, inv_id: str) -> bytes | None:
        response = self._request("envelope", protocol.ENVELOPE, id=inv_id, expect=(404,)).body
        return self._client.read_field("envelope", response, "envelope", bytes) if response else None

    def _count(self, queue: str, state: str) -> int:
        return self._ask("count", int, "count", protocol.COUNT, {"state": state}, queue=queue)

    def _queues(self) -> dict[str, dict[str, int]]:
        return self._ask("queues", dict, "queues", protocol.QUEUES)

    def _invocations(self, search: Search, limit: int, before: str | None) -> list[JobRow]:
        query = {**asdict(search), "limit": limit, "before": before}
        is_plain = search == Search(queue=search.queue, state=search.state)
        if is_plain:
            query = {name: query[name] for name in ("queue", "state", "limit", "before")}
        route = protocol.INVOCATIONS if is_plain else protocol.SEARCH
        return self._ask("invocations", list, "invocations", route, query)

    def listings(self, wanted: Sequence[Listing]) -> list[list[JobRow]]:
        """Return the jobs of each listing, in one request."""
        body = {"searches": [each._asdict() for each in wanted]}
        return self._ask("listings", list, "invocations", protocol.SEARCH_MANY, body)

    @property
    def _pruned_scope(self) -> dict[str, str]:
        return {} if self._pruned_owner is None else {"owner": self._pruned_owner}

    def _prune(self, older_than: float, states: list[str], limit: int | None) -> int:
        body = {"older_than": older_than, "states": states, "limit": limit, **self._pruned_scope}
        return self._ask("count", int, "prune", protocol.PRUNE, body)

    def _space(self, n_jobs: int) -> Space:
        response = self._request("space", protocol.SPACE, {"n_jobs": n_jobs}).body
        with contextlib.suppress(KeyError, TypeError):
            return Space.from_data(response)
        raise self._client.malformed("space", "a size is missing")

    def _prunable(self, older_than: float, states: list[str]) -> Removal:
        body = {"older_than": older_than, "states": states, **self._pruned_scope}
        return self._removal("prunable", protocol.PRUNABLE, body)

    def _delete(self, ids: list[str], dry_run: bool) -> Removal:
        return self._removal("delete", protocol.DELETE, {"ids": ids, "dry_run": dry_run})

    def _drop_superseded(self, dry_run: bool) -> Removal:
        return self._removal(
            "drop_superseded", protocol.SUPERSEDED, {"dry_run": dry_run, **self._pruned_scope}
        )

    def _delete_unknown_files(self, older_than: float, dry_run: bool, quick: bool) -> int:
        body = {"older_than": older_than, "dry_run": dry_run, "quick": quick}
        return self._removal("delete_unknown_files", protocol.UNKNOWN_FILES, body).freed_bytes

    def free_left_files(self, dry_run: bool, expiry: tuple[float, Iterable[str]] | None) -> int:
        """Have the server delete the files of deleted jobs, and return their size.

        A dry run also counts the jobs that `prune` would delete with the age and the states in `expiry`.
        """
        body: dict[str, Any] = {"dry_run": dry_run, **self._pruned_scope}
        if expiry is not None:
            body |= {"older_than": expiry[0], "states": sorted(expiry[1])}
        while True:
            response = self._request("prune --files", protocol.LEFT_FILES, body).body
            if self._client.read_field("prune --files", response, "is_done", bool):
                return self._client.read_field("prune --files", response, "freed_bytes", int)

    def _removal(self, method: str, route: Route, body: Mapping[str, Any]) -> Removal:
        response = self._request(method, route, body).body
        return Removal(
            n_jobs=self._client.read_field(method, response, "n_jobs", int),
            freed_bytes=self._client.read_field(method, response, "freed_bytes", int),
            refused=self._client.read_field(method, response, "refused", dict),
        )
