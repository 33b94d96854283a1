"""The contract through a control plane over PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from support import postgres_server
from support.long_form import LONG

from lakeshore import HttpDispatch
from lakeshore.conformance import check, rules
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

# Its last step appends to a finished job without a claim, which HTTP requires (docs/control-plane.md).
TIGHTER = "an_append_may_be_guarded"
# These also run on PostgreSQL directly, and on SQLite through a control plane.
SLOW = ("boltzmann_draws_by_weight", "journal_read_times_out_on_silence")
RULES = list(rules()) if LONG else [rule for rule in rules() if rule not in SLOW]


@pytest.fixture(scope="module")
def served() -> Iterator[str]:
    dsn = postgres_server.shared_dsn()
    from lakeshore.planes.postgres import PostgresDispatch

    with PostgresDispatch(dsn) as plane, background(create_app(plane, Options(auth=False))) as url:
        yield url


@pytest.mark.variants(every=3)
@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_rule(rule: str, served: str) -> None:
    (outcome,) = check(lambda: HttpDispatch(served, timeout=60), only=[rule])
    if rule == TIGHTER and not outcome.ok:
        assert "ClaimLost" in outcome.detail and "succeeded" in outcome.detail, outcome.detail
        return
    assert outcome.ok, outcome.detail
