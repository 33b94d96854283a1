"""The packages of releases, from the history of the repository."""

import subprocess
from pathlib import Path

import pytest


def _unpacked(commit, folder):
    archive = ["git", "-C", Path(__file__).parents[2], "archive", commit, "lakeshore"]
    try:
        packed = subprocess.run(archive, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs git, and the history of the repository")
    subprocess.run(["tar", "-x", "-C", folder], input=packed, check=True)
    return folder


@pytest.fixture(scope="session")
def released(tmp_path_factory):
    """The directory that contains the package of 6d95d64."""
    return _unpacked("6d95d64", tmp_path_factory.mktemp("released"))


@pytest.fixture(scope="session")
def third_release(tmp_path_factory):
    """The directory that contains the package of 49769ae."""
    return _unpacked("49769ae", tmp_path_factory.mktemp("released"))
