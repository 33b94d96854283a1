"""Pickles the notebook's definitions that a call may look up by name, as when it loads a saved model.

Each spare has its own pickle, so one that the worker cannot load does no harm. A spare is only a guess, so it
lacks the globals that may be credentials. Those of its methods that do not read them still work.
"""

from __future__ import annotations

import sys
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition
from lakeshore.base.credentials import is_possible_credential
from lakeshore.functions.guessed import definition_has_credential
from lakeshore.functions.pickler import BoundedFile
from lakeshore.functions.project.importing import ImportingPickler
from lakeshore.functions.project.record import WHOLE

SPARE_BYTES: Final = 1024 * 1024
"""The size limit for a value that the job may not need, or can compute again."""


@dataclass(slots=True)
class Spares:
    """The spares of one call.

    Attributes
    ----------
    copied : set of str
        The modules that their pickles copy.
    withheld : dict
        See `lakeshore.functions.project.withheld`.
    """

    pickles: dict[str, bytes] = field(default_factory=dict)
    copied: set[str] = field(default_factory=set)
    withheld: dict[str, list[str]] = field(default_factory=dict)


class _HasCredential(Exception):
    """A definition in a spare contains a possible credential itself, so no global can be left out instead."""


class _SparePickler(ImportingPickler):
    """Refers by name to the definitions that the job has anyway. `known` has the `id` of each."""

    known: Container[int] = ()

    def reducer_override(self, obj: Any) -> Any:
        if id(obj) in self.known:
            return getattr, (self.copy_of(obj.__module__), obj.__qualname__)
        return super().reducer_override(obj)


class _GuessPickler(_SparePickler):
    """Also leaves out the possible credentials.

    `verdicts` says, by module and name, whether a global is one. All spares of a call add to it.
    """

    def __init__(self, file: BoundedFile, label: str, verdicts: dict[tuple[str, str], bool]) -> None:
        super().__init__(file, label)
        self.withheld: set[str] = set()
        self._verdicts = verdicts

    def _with_registration(self, cls: type, reduced: tuple[Any, ...]) -> tuple[Any, ...]:
        if definition_has_credential(cls):  # this method sees each class that is pickled by value
            raise _HasCredential
        return super()._with_registration(cls, reduced)

    def _dynamic_function_reduce(self, func: FunctionType) -> Any:
        if definition_has_credential(func):
            raise _HasCredential
        reduced = super()._dynamic_function_reduce(func)
        _, _, (_, slots), *_ = reduced
        slots["__globals__"] = self._allowed(str(func.__globals__.get("__name__")), slots["__globals__"])
        return reduced

    def _state_of(self, name: str, names: dict[str, Any]) -> dict[str, Any]:
        state = super()._state_of(name, names)
        allowed = self._allowed(name, state)
        if len(allowed) < len(state):
            allowed.pop(WHOLE, None)
        return allowed

    def _allowed(self, home: str, values: dict[str, Any]) -> dict[str, Any]:
        for name, value in values.items():
            if (home, name) not in self._verdicts:
                self._verdicts[home, name] = _is_suspect(name, value)
        left = {name for name in values if self._verdicts[home, name]}
        self.withheld.update(name if home == "__main__" else f"{home}.{name}" for name in left)
        return {name: value for name, value in values.items() if name not in left}


def _is_suspect(name: str, value: Any) -> bool:
    """Return whether a global may be a credential, or is a definition of the user's that may contain one."""
    if not issubclass(type(value), (type, FunctionType)):
        return is_possible_credential(name, value)
    if not is_users_definition(value):
        return False
    methods = vars(value).copy().values() if issubclass(type(value), type) else ()
    functions = (each for each in methods if type(each) is FunctionType)
    return any(map(definition_has_credential, (value, *functions)))


def spares_for(
    sent: Mapping[str, set[str]], strings: Iterable[str], *, has_functions: bool, imported: frozenset[str]
) -> Spares:
    """Pickle each class that is not among the `sent` globals.

    A definition that one of the call's `strings` names, as in ``__main__.Model``, is no guess.
    """
    known = {id(value) for home in sent for name, value in _definitions(home).items() if name in sent[home]}
    targets = (text.replace(":", ".").split(".") for text in strings)
    named = {parts[1] for parts in targets if parts[0] == "__main__" and len(parts) > 1}
    verdicts = {(home, name): False for home in sent for name in sent[home]}  # the call stores these anyway
    spares = Spares()
    # The named ones come first, so that they do not refer to a spare that lacks a global.
    for name, value in sorted(_definitions("__main__").items(), key=lambda item: item[0] not in named):
        if id(value) in known or not (has_functions or isinstance(value, type)):
            continue
        file = BoundedFile(SPARE_BYTES, OverflowError)
        pickler = _SparePickler(file, name) if name in named else _GuessPickler(file, name, verdicts)
        pickler.known = known
        pickler.imported = imported
        try:
            pickler.dump(pickler.framed(value))
        except _HasCredential:
            spares.withheld[name] = [name]
            continue
        except Exception:  # noqa: BLE001, S112 - a user's object may raise anything, and the job may not need it
            continue
        if isinstance(pickler, _GuessPickler) and pickler.withheld:
            spares.withheld[name] = sorted(pickler.withheld)
        spares.pickles[name] = file.getvalue()
        spares.copied.update(pickler.sent)
        known.add(id(value))  # it refers only to earlier spares, so loading one never needs itself
    return spares


def _definitions(home: str) -> dict[str, Any]:
    """Return the functions and classes that a module has under their own names."""
    return {
        name: value
        for name, value in vars(sys.modules[home]).copy().items()
        if issubclass(type(value), (type, FunctionType))
        and (value.__module__, value.__qualname__) == (home, name)
    }
