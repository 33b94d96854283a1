"""Every rule of the plane contract over HTTP."""

import pytest

from lakeshore import Dispatch, HttpDispatch
from lakeshore.conformance import check, rules
from lakeshore.server import Options, create_app
from lakeshore.server.run import background


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """A server without periodic checks, so that only a notification wakes a waiter in time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("lakeshore.planes.notifier.SAFETY", 600.0)
        patch.setattr("lakeshore.server.waiters._CHECK_SECONDS", 600.0)
        with (
            Dispatch(tmp_path_factory.mktemp("store") / "d.sqlite", durable=False) as plane,
            background(create_app(plane, Options(auth=False))) as url,
        ):
            yield url


@pytest.mark.slow
@pytest.mark.parametrize("rule", rules())
def test_the_rule_holds_over_http(rule, served):
    (outcome,) = check(lambda: HttpDispatch(served, timeout=60), only=[rule])
    assert outcome.ok, outcome.detail
