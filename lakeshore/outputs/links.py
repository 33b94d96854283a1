"""Keys that are symbolic links, such as ``latest.pt``, if a job has both own and shared paths."""

from __future__ import annotations

import os
from pathlib import Path

from lakeshore.outputs.attempts import Attempt, Place
from lakeshore.outputs.entries import covering


def shared_target(root: Path, own: Path, key: str) -> Path:
    """Return the shared path that corresponds to the target of the link ``own/key``."""
    target = Path(os.path.normpath((own / key).parent / (own / key).readlink()))
    return root / target.relative_to(own) if target.is_relative_to(own) else target


def mend(root: Path, own: Path, attempt: Attempt, key: str) -> None:
    """If a key is a link to a path on the other side, make it an own link to the job's file."""
    link = own / key
    if attempt.is_own(key):
        if link.is_symlink() and not link.exists() and (target := shared_target(root, own, key)).exists():
            link.unlink()
            link.symlink_to(target)
    elif (root / key).is_symlink() and covering(key.rpartition("/")[0], attempt.places) is None:
        target = shared_target(root, root, key)
        name = Path(os.path.relpath(target, own if target.is_relative_to(own) else root)).as_posix()
        if attempt.is_own(name):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(own / name)
            attempt.add(Place(key, True, []))
            publish(root, own, key)


def publish(root: Path, own: Path, key: str) -> None:
    """Make the shared path of a key a link to the shared path of its target."""
    link = root / key
    link.parent.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(os.path.relpath(shared_target(root, own, key), link.parent))
