"""The fixture `lab`: a server, stand-in GPUs, and members with personal tokens."""

import contextlib

import pytest
from support.team import Lab


@pytest.fixture
def lab(tmp_path, home, monkeypatch):
    with contextlib.closing(Lab(tmp_path, monkeypatch)) as made:
        made.serve()
        yield made
