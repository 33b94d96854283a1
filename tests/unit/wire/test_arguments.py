"""Arguments of a call by name, as packed bytes."""

from __future__ import annotations

from typing import Any

from lakeshore import thunk, wire
from lakeshore.wire.arguments import packed_argument


def fit(data: list[int], rate: Any = 0.1, /, rounds: int = 1, *rest: int, seed: int = 0) -> None:
    """Has parameters of every kind."""


def stored(*args: Any, **kwargs: Any) -> wire.Envelope:
    """Return the envelope of a call as a worker reads it."""
    return wire.Envelope.from_bytes(thunk(fit, *args, **kwargs).__envelope__(id="a").to_bytes())


def test_an_argument_is_found_by_name_and_by_position() -> None:
    envelope = stored([1, 2], (0.5, "x"), 3, 4, 5, seed=6)
    found = {
        name: packed_argument(envelope, name) for name in ("data", "rate", "rounds", "rest", "seed", "no")
    }
    wanted = {"data": [1, 2], "rate": (0.5, "x"), "rounds": 3, "seed": 6}
    assert found == {**{name: wire.pack(value) for name, value in wanted.items()}, "rest": None, "no": None}
    assert packed_argument(stored([1]), "rate") is None  # a default is no argument


def test_damaged_arguments_are_none() -> None:
    for args, kwargs in (
        (b"\xc1", b"\x80"),
        (b"\x93\x01", b"\x80"),
        (b"\x90", b"\x81\xa1a"),
        (b"\x80", b"\x90"),
    ):
        for params in (["a"], None, 3):
            envelope = wire.Envelope(id="a", fn={}, args=args, kwargs=kwargs, cfg={"params": params})
            assert packed_argument(envelope, "a") is None
