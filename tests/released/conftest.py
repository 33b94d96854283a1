"""The packages of releases, from the history of the repository."""

import pytest
from released.releases import unpacked


@pytest.fixture(scope="session")
def released(tmp_path_factory):
    """The directory that contains the package of 6d95d64."""
    return unpacked("6d95d64", tmp_path_factory.mktemp("released"), "lakeshore")


@pytest.fixture(scope="session")
def third_release(tmp_path_factory):
    """The directory that contains the package of 49769ae."""
    return unpacked("49769ae", tmp_path_factory.mktemp("released"), "lakeshore")
