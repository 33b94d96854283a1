"""The pinned releases. After a release, add its commit here, and a folder with what it has stored."""

import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

PINNED = Path(__file__).parent
ROOT = PINNED.parents[1]


class Release(NamedTuple):
    """A commit that users have installed, the version that it reports, and its folder in `PINNED`."""

    commit: str
    version: str
    folder: str


RELEASES = [
    Release("6993c97275d674bd44c29f9e617c0daf84521baa", "0.1.0", "."),
    Release("6d95d643d24453182e42a645dd91bf80431b6d73", "0.1.0", "6d95d64"),
    Release("49769ae100d6bc93a4e3b6fee505c09d9b193f24", "0.1.0", "49769ae"),
    Release("fa3eebf880bb80744b39c75bf00865b328356447", "0.1.0", "fa3eebf8"),
    Release("43802ecda1eb71469d2fffb22e95f78b48913881", "0.3.0", "43802ecd"),
    Release("cba276ff3d548fce2310dbdda37f5163da03040f", "0.3.0", "cba276ff"),
    Release("29303f6c36c2b2e11a1de4d75847361d72b3c392", "0.4.0", "29303f6c"),
    Release("6808327e496e31476ebc0ba84b20a4cebbfb6ae8", "0.5.0", "6808327e"),
    Release("1aec0384efefb38839047e12e0652a1d7f1ead24", "0.6.0", "1aec0384"),
]


def from_history(*arguments: str) -> bytes:
    """Return the output of a git command, or skip the test if the commit that it names is not available."""
    try:
        return subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs git, and the history of the repository")


def unpacked(commit: str, folder: Path, *paths: str) -> Path:
    """Write the files of a commit into a directory, and return that directory."""
    subprocess.run(["tar", "-x", "-C", folder], input=from_history("archive", commit, *paths), check=True)
    return folder
