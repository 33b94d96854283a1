"""A save recognizes a password wherever the kernel has it."""

import sys

import pytest

from lakeshore.kernel.saving.process_state import ProcessState
from lakeshore.kernel.saving.secrets import Secrets

PASSWORD = "correct horse"


@pytest.fixture
def secrets():
    secrets = Secrets()
    secrets.recording(lambda: PASSWORD)()
    return secrets


def test_a_password_is_found_at_every_offset_of_a_large_pickle(secrets, monkeypatch):
    monkeypatch.setattr("lakeshore.kernel.saving.secrets._WINDOW_BYTES", 32)
    for offset in range(100):
        assert secrets.are_in([memoryview(bytes(offset) + PASSWORD.encode())]), offset
        assert not secrets.are_in([memoryview(bytes(offset) + PASSWORD[:-1].encode())]), offset


def test_the_arguments_of_the_process_are_saved_without_a_password(secrets, monkeypatch):
    # Otherwise the modules of the tests would be recorded as a user's, for the rest of this process.
    monkeypatch.setattr("lakeshore.functions.project.module_origins.record_new", lambda: None)
    state = ProcessState(secrets, {})
    monkeypatch.setattr(sys, "argv", ["train.py", f"--password={PASSWORD}"])
    assert state.read()["argv"] == ["train.py", "--password=***"]
