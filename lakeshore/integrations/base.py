"""What an integration declares: plain facts about its library, and what each feature needs of it."""

from __future__ import annotations

import enum
import re
import sys
from collections.abc import Collection, Mapping
from typing import NamedTuple

from lakeshore.integrations.libraries import version_of


class Trait(enum.Enum):
    """Something that is true of a library as a whole."""

    HAS_SHAPES = "Reading the ``shape`` and ``dtype`` of its objects is cheap and has no effect."
    PICKLES_CHEAPLY = "Pickling its objects has no side effects."
    ALWAYS_LOADS = "Its pickles need no trial load."
    USES_GPUS = "It computes on a GPU if there is one."
    IS_FILE_DATABASE = "Its connections and URLs refer to local files."


class Role(enum.Enum):
    """What the instances of a class are. Other packages use only the interface that is given here."""

    ARRAY = "An array in main memory, with the interface of `numpy.ndarray`."
    TENSOR = "An array on any device, with a ``shape``."
    SCALAR = "An immutable item of an array, whose ``item()`` is a Python value."
    DTYPE = "The immutable type of an array's items."
    DEVICE = "The immutable name of a device."
    TABLE = "A data frame, whose ``columns`` can be used as subscripts."
    COLUMN = "A column of a data frame."
    FIGURE = "A figure."
    PROGRESS_BAR = "A progress bar."


class Integration(NamedTuple):
    """The facts about a library. The module of an integration has them as its ``INTEGRATION``.

    Attributes
    ----------
    traits : collection of Trait
        What is true of the library.
    classes : mapping
        The class that has each role, as ``"module:Class"``.
    """

    traits: Collection[Trait] = ()
    classes: Mapping[Role, str] = {}


class Needs(NamedTuple):
    """What a feature needs of a library. If any of it is missing, only that feature stops, with a note.

    Attributes
    ----------
    action : str
        What the feature does. It completes the sentence "lakeshore cannot ...".
    names : collection of str
        The private names that it uses, as ``"module:attribute"`` or ``"module:Class.attribute"``. Their
        modules must be imported by the time that the feature is used.
    since : str, optional
        The oldest version of the library with which it works, such as ``"2.1"``.
    """

    action: str
    names: Collection[str] = ()
    since: str | None = None

    def problem(self, package: str) -> str | None:
        """Return why the feature cannot work with the imported version of a package, or None if it can."""
        version = version_of(package)
        library = f"{package} {version}" if version else package
        if version and self.since and _release(version) < _release(self.since):
            return f"lakeshore cannot {self.action} with {library}. Upgrade it to {self.since} or later"
        for name in self.names:
            if not _exists(name):
                return f"lakeshore cannot {self.action}, because {library} has no `{name.replace(':', '.')}`"
        return None


def _release(version: str) -> list[int]:
    """Return the first three numbers of a version."""
    numbers = [int(number) for number in re.findall(r"\d+", version)]
    return [*numbers, 0, 0][:3]


def _exists(name: str) -> bool:
    module, _, attributes = name.partition(":")
    try:
        found = sys.modules[module]
        for attribute in attributes.split("."):
            found = getattr(found, attribute)
    except Exception:  # noqa: BLE001 - a stub or a lazy module may raise anything
        return False
    return True
