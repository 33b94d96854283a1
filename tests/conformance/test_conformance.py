"""Every rule of the contract on every plane of this package, a test each."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from support import postgres_server

from lakeshore import Dispatch
from lakeshore.conformance import check, rules
from lakeshore.planes import notifier
from lakeshore.planes.contract import Plane


@pytest.fixture(params=[pytest.param("memory", marks=pytest.mark.slow), "file", "postgres"])
def make_plane(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[], Plane]:
    if request.param == "memory":
        return Dispatch
    if request.param == "postgres":
        monkeypatch.setattr(notifier, "SAFETY", 600.0)  # only a notification can end a wait in time
        dsn = postgres_server.shared_dsn()
        from lakeshore.planes.postgres import PostgresDispatch

        return lambda: PostgresDispatch(dsn)
    return lambda: Dispatch(tmp_path / "plane.sqlite")


@pytest.mark.parametrize("rule", rules())
def test_rule(rule: str, make_plane: Callable[[], Plane]) -> None:
    (outcome,) = check(make_plane, only=[rule])
    assert outcome.ok and not outcome.detail, outcome.detail
