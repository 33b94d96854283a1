"""How an integration declares a setting of its library, which then travels between a kernel and its jobs."""

from collections.abc import Callable
from types import FunctionType
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch


class Setting(NamedTuple):
    """How to read and write one setting.

    Attributes
    ----------
    name : str
        What messages call it, such as "pandas options". It is stored with jobs, so it must never change.
    get : callable
        Takes the module, and returns the value. That is pickled and hashed, so it should be plain data.
    put : callable
        Takes the module and such a value, and applies the value.
    is_input : bool
        Whether a different value is a difference from an earlier job. False for state that changes whenever
        the library is used.
    affects_results : bool
        Whether it certainly affects results, unlike a display setting. Such differences are named first.
    is_early : bool
        Whether loading a variable may depend on it, so that it is also applied before that.
    is_sent : bool
        False if it only applies to a cell that resumes, or to a kernel that is restored.
    """

    name: str
    get: Callable[[Any], Any]
    put: Callable[[Any, Any], object]
    is_input: bool = True
    affects_results: bool = False
    is_early: bool = False
    is_sent: bool = True


SETTINGS: Final = Feature[Setting]("settings")
"""The settings of each module. They are only read once the module has been imported."""
RECORDERS: Final = Feature[Patch]("settings")
"""Patches that record a setting which the library does not reveal afterwards."""

used_names: Final[set[str]] = set()
"""The identifiers in the code that the user has run. They tell a choice from an equal default."""
loaded_functions: Final[WeakSet[FunctionType]] = WeakSet()
"""The functions that pickles have made, until `set_up.recorder` has read what they may change."""
