"""Translate paths between the project and the tree of the running job. Other processes keep their paths."""

from __future__ import annotations

import os
import re
from contextvars import ContextVar
from typing import Final, NamedTuple

from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch
from lakeshore.shipping.moved_paths import pattern_of
from lakeshore.tracking.accesses import OWN_TREE

SWEEP_PATCHES: Final = Feature[Patch]("sweeps")
"""The patches of the libraries that keep the runs of all jobs in one place."""


class OwnMove(NamedTuple):
    """The move of a job from the project `old` into its `tree`, which repeats the project's whole path.

    Attributes
    ----------
    shared : tuple of str
        The directories of the project that all jobs share, each with a separator at its end.
    """

    old: str
    tree: str
    shared: tuple[str, ...]

    @property
    def new(self) -> str:
        """The job's working directory."""
        return self.tree + self.old

    def to_host(self, text: str) -> str:
        """Return a string in which the project's paths are the job's own."""
        if self.old not in text:
            return text
        return pattern_of(self.tree, self.old).sub(self._moved, text)

    def _moved(self, match: re.Match[str]) -> str:
        stays = match["folder"] == self.tree or f"{match[0]}{os.sep}".startswith(self.shared)
        return match[0] if stays else self.tree + match[0]

    def to_submitter(self, text: str) -> str:
        """Return a string in which the job's own paths are the project's."""
        return text.replace(self.tree + os.sep, os.sep)


own_move: ContextVar[OwnMove | None] = ContextVar("lakeshore_own_move", default=None)
"""The move of the running job, if it belongs to a sweep. Each job has its own context."""


def own_path(path: str) -> str:
    """Return the running job's counterpart of a path."""
    move = own_move.get()
    return path if move is None else move.to_host(path)


def in_tree(path: str) -> str:
    """Return the name that any absolute path has in the running job's tree, even if that is only a link."""
    move = own_move.get()
    return path if move is None else move.tree + path


def project_path(path: str) -> str:
    """Return the real place of a path, which may be relative, or in the tree of an earlier job."""
    return os.path.abspath(path).rpartition(OWN_TREE)[2]  # noqa: PTH100 - without resolving links


def shared_path(path: str) -> str:
    """Reverse `own_path`."""
    move = own_move.get()
    return path if move is None else move.to_submitter(path)
