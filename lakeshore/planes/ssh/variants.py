"""What a host gets in addition to this machine's packages, or instead of those that no index has."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from packaging.version import InvalidVersion, Version

from lakeshore.base.integrations.features import Feature
from lakeshore.planes.ssh.host import Host

UNAVAILABLE: Final = re.compile(r"No solution found|Failed to (download and )?build|Distribution `")
"""Matches the output of uv if it cannot install a package."""


class Additions(NamedTuple):
    """What a `Variant` adds to the input of ``uv pip install``, and to the notes for the user."""

    requirements: Sequence[str] = ()
    overrides: Sequence[str] = ()
    arguments: Sequence[str] = ()
    notes: Sequence[str] = ()


class Variant(Protocol):
    """Chooses the build of one library for a host, during one installation."""

    def additions(self) -> Additions:
        """Return what the next attempt needs."""

    def adapt(self, output: str, culprit: str | None) -> bool:
        """Choose another build if uv has failed because of this one. Otherwise, return False."""

    def reconsider(self, package: str | None) -> None:
        """Note that more versions of a package are accepted or, with None, that another machine downloads."""


class Framework(NamedTuple):
    """A library, with Python expressions for whether it sees a GPU and for why it does not.

    They run with the environment `variables`, and ``caught`` is the list of their warnings. `sees_gpu`
    also computes on the GPU, and so raises an error if the library cannot use it.
    """

    name: str
    module: str
    sees_gpu: str
    problem: str
    variables: Mapping[str, str] = {}


VARIANTS: Final = Feature[Callable[[Host, Mapping[str, str]], Variant]]("hosts")
"""Creates the `Variant` of a package from the host and the pinned versions, which change between attempts."""
FRAMEWORKS: Final = Feature[Framework]("hosts")
"""The libraries that the agent tries on a worker's GPU."""


def ranges_near(version: str) -> list[str]:
    """Return ever wider ranges around a version, within its major version. uv takes the newest of a range.

    conda-forge's OpenCV 4.13.0, for example, is 4.13.0.92 on PyPI.
    """
    try:
        major, minor, micro = (*Version(version).release, 0, 0)[:3]
    except InvalidVersion:
        return []
    return [
        f"=={major}.{minor}.{micro}.*",
        f"=={major}.{minor}.*",
        f"=={major}.{minor + 1}.*",
        f">={major},<{major}.{minor}",
        f"=={major}.*",
    ]
