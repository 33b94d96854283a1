"""The magics report an unavailable control plane in one line, without waiting for its full timeout."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from lakeshore import Dispatch, HttpDispatch
from lakeshore.errors import PlaneUnavailable
from lakeshore.notebook import planes
from lakeshore.notebook.planes import answers, impatient
from lakeshore.planes.default import set_default_plane
from tests.unit.notebook.conftest import Notebook
from tests.unit.notebook.test_magics import complete


@pytest.fixture(params=["refuses", "is silent"])
def away(request: pytest.FixtureRequest) -> Iterator[HttpDispatch]:
    """A client whose port refuses connections or never responds. Waiting out its timeout fails the test."""
    with socket.socket() as door:
        door.bind(("127.0.0.1", 0))
        if request.param == "is silent":
            door.listen(50)
        plane = HttpDispatch(f"http://127.0.0.1:{door.getsockname()[1]}", timeout=600)
        yield plane
        plane.close()


def test_a_listing_uses_a_short_timeout(away: HttpDispatch) -> None:
    with pytest.raises(PlaneUnavailable):
        impatient(away, 0.1).queues()
    assert str(answers(impatient(away, 0.1))).startswith("no: ")
    assert away.timeout == 600
    with pytest.raises(ValueError, match="timeout"):
        away.with_timeout(-1)


@pytest.mark.slow
def test_the_magics_say_so_in_one_line(
    nb: Notebook, away: HttpDispatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(planes.impatient, "__defaults__", (0.1,))
    monkeypatch.setattr("lakeshore.magics.extension.TAB_SECONDS", 0.1)
    monkeypatch.setattr("lakeshore.planes.http.connection.RESPONSE_SECONDS", 0.1)
    set_default_plane(away)
    for line in ("status", "ls gpu"):
        cell = nb.run(f"%lakeshore {line}")
        assert isinstance(cell.error, PlaneUnavailable)
        assert away.url in cell.out
        assert len(cell.out.strip().splitlines()) == 1
    assert nb("%lakeshore plane")["answers"].startswith("no: ")
    plane = next(row for row in nb("%lakeshore doctor") if row["check"] == "plane")
    assert plane["state"] == "fault"
    assert [text for text in complete(nb, "%lakeshore ls g") if not text.startswith("%")] == []
    set_default_plane(nb.plane)


def test_a_local_plane_is_used_unchanged() -> None:
    plane = Dispatch(":memory:")
    assert impatient(plane) is plane
    assert answers(plane) is None
    plane.close()
