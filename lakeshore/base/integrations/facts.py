"""What an integration declares: plain facts about its library, and what each feature needs of it."""

from __future__ import annotations

import enum
import operator
import re
import sys
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from lakeshore.base.integrations.libraries import version_of

_NOTHING: Final = "(?!)"


class Trait(enum.Enum):
    """Something that is true of a library as a whole."""

    HAS_SHAPES = "Reading the ``shape`` and ``dtype`` of its objects is cheap and has no effect."
    PICKLES_CHEAPLY = "Pickling its objects has no side effects."
    ALWAYS_LOADS = "Its pickles need no trial load."
    IS_FILE_DATABASE = "Its connections and URLs refer to local files."
    HAS_DEFAULT_DATABASE = "Its functions run SQL on a default connection, whose state is in compiled code."
    LOGS_EACH_RUN = "Its logger has a handler for each active run, which works in no other process."
    TRACKS_RUNS = "Its calls report experiments to a service, so they must not be repeated unasked."
    FORWARDS_CALLS = "The calls that it gives to a pool or an event loop are those of its caller."
    INDEXES_CHEAPLY = "Taking an item of its arrays, or a column as an item or an attribute, has no effect."


class Role(enum.Enum):
    """What the instances of a class are. Other packages use only the interface that is given here."""

    ARRAY = "An array in main memory, with the interface of `numpy.ndarray`."
    TENSOR = "An array on any device, with a ``shape``."
    SCALAR = "An immutable item of an array, whose ``item()`` is a Python value."
    DTYPE = "The immutable type of an array's items."
    DEVICE = "The immutable name of a device."
    TABLE = "A data frame, whose ``columns`` can be used as subscripts."
    COLUMN = "A column of a data frame."
    PROGRESS_BAR = "A progress bar."
    BOOSTER = "A model of boosted trees, whose pickle lacks its random state."


class Integration(NamedTuple):
    """The facts about a library. The module of an integration has them as its ``INTEGRATION``.

    A *pattern* is a regular expression for the start of a full name, such as ``torch.cuda.set_device``.

    Attributes
    ----------
    traits : collection of Trait
        What is true of the library.
    classes : mapping
        The class that has each role, as ``"module:Class"``.
    untracked : pattern
        Attributes and functions whose state belongs to one process, or is a part of a `Setting`.
    carried_calls : pattern
        Functions that another process need not repeat, since settings and variables have their effects.
    resumable_calls : pattern
        Further functions that a resuming cell may skip: they only act outside, or a snapshot has their state.
    unrepeatable_calls : pattern
        Functions that another process must not repeat, because their compiled code opens a connection.
    attribute_tables : collection of str
        The dicts of its objects in which ``__getattr__`` finds further attributes.
    plain_loaders : collection of str
        The names by which users import it, if its ``load`` reads no pickle without ``allow_pickle``.
    default_paths : mapping
        The environment variables that it sets to a path on this machine, each with a glob for that path,
        which may contain ``{temp}`` and ``{user}``. They only travel if they have another value.
    service_variables : collection of str
        The environment variables with the address of a program that ends with this process.
    public_variables : collection of str
        The environment variables whose long values are no credentials, unless a URL has a user or a query.
    helper_programs : str
        A regular expression for the command lines of the idle processes that it starts again on demand.
    dashboard_frame : str
        A regular expression for the HTML that embeds its server. Its groups are all text before the port, and
        the port.
    """

    traits: Collection[Trait] = ()
    classes: Mapping[Role, str] = {}
    untracked: str = _NOTHING
    carried_calls: str = _NOTHING
    resumable_calls: str = _NOTHING
    unrepeatable_calls: str = _NOTHING
    attribute_tables: Collection[str] = ()
    plain_loaders: Collection[str] = ()
    default_paths: Mapping[str, str] = {}
    service_variables: Collection[str] = ()
    public_variables: Collection[str] = ()
    helper_programs: str = _NOTHING
    dashboard_frame: str = _NOTHING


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
        The oldest ``__version__`` of the library with which it works, such as ``"2.1"``.
    attributes : collection of str
        The private attributes that only instances have. A reducer that fails to read one of them is skipped.
    """

    action: str
    names: Collection[str] = ()
    since: str | None = None
    attributes: Collection[str] = ()

    def problem(self, package: str, instance: object = None) -> str | None:
        """Return why the feature cannot work with the imported version of a package, or None if it can.

        If there is an `instance`, it must have the `attributes`, which may then be dotted.
        """
        version = version_of(package)
        if version and self.since and _release(version) < _release(self.since):
            library = f"{package} {version}"
            return f"lakeshore cannot {self.action} with {library}. Upgrade it to {self.since} or later"
        for name in [self.names] if isinstance(self.names, str) else self.names:
            module, _, path = name.partition(":")
            if not _has(sys.modules.get(module), path):
                return self.lack_of(name.replace(":", "."), package)
        for path in () if instance is None else self.attributes:
            if not _has(instance, path):
                return self.lack_of(path, package)
        return None

    def lack_of(self, name: str, package: str) -> str:
        """Return the message for a missing name."""
        version = version_of(package)
        library = f"{package} {version}" if version else package
        return f"lakeshore cannot {self.action}, because {library} has no `{name}`"


def _release(version: str) -> list[int]:
    """Return the first three numbers of a version."""
    numbers = [int(number) for number in re.findall(r"\d+", version)]
    return [*numbers, 0, 0][:3]


def _has(obj: object, path: str) -> bool:
    try:
        operator.attrgetter(path)(obj)
    except Exception:  # noqa: BLE001 - a stub or a lazy module may raise anything
        return False
    return True
