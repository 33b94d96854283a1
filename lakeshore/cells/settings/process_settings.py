"""The process state that a cell depends on: random generators, library settings and `sys.path`.

A setting is only read if its library is already loaded. Settings are sent to the job and back to the kernel.
This module has those of Python itself, and integrations add theirs to `base.SETTINGS`.
What the user's statements have changed in any other library is a setting too: see `lakeshore.cells.set_up`.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations import libraries, registry
from lakeshore.base.text import first_line
from lakeshore.cells.generators import generators_of
from lakeshore.cells.own_modules.repeated_imports import import_all as import_all
from lakeshore.cells.settings import arguments, loggers
from lakeshore.cells.settings.base import SETTINGS, Setting
from lakeshore.errors import NotSupported, TransportError

SET_UP: Final = "set-up of libraries"
"""The name of the setting for what statements have changed in libraries. Without changes, it is absent."""
_RECORD: Final = "lakeshore.cells.set_up.record"
_errors: Final[dict[str, str]] = {}
Stored = tuple[Any, ...]
"""A value as a tuple of one item, or `WITHHELD`."""
WITHHELD: Final[Stored] = ()
_LARGEST_BYTES: Final = 64 * 1024


def is_equal(first: Any, second: Any) -> bool:
    """Return whether two values of a setting are equal. Values that cannot be compared are not."""
    try:
        return first is second or bool(first == second)
    except Exception:  # noqa: BLE001 - the result may be an array, and a user's object may raise anything
        return False


def _get_filters(module: Any) -> list[tuple[Any, ...]]:
    """Return the warning filters with their categories by name, since loading one would import a library."""
    return [
        (action, message, (category.__module__, category.__qualname__), home, line)
        for action, message, category, home, line in module.filters
    ]


def _put_filters(module: Any, filters: list[tuple[Any, ...]]) -> None:
    merged = []
    for action, message, (owner, name), home, line in filters:
        category = _class_named(owner, name)
        if category is not None:
            merged.append((action, message, category, home, line))
    given = list(merged)
    for own in module.filters:
        _, _, category, _, _ = own
        # Keep the filters for library categories that the other process does not have.
        if own not in given and category.__module__ != "builtins":
            merged.append(own)
    module.resetwarnings()  # it also invalidates the record of the warnings that were shown
    module.filters[:] = merged


def _class_named(module: str, name: str) -> Any:
    """Return a class of a loaded module, or None."""
    with contextlib.suppress(Exception):  # a lazy module may raise anything
        found = getattr(libraries.loaded(module), name)
        if isinstance(found, type):
            return found
    return None


def _get_decimal(decimal: Any) -> tuple[int, str]:
    context = decimal.getcontext()
    return context.prec, context.rounding


def _put_decimal(decimal: Any, value: tuple[int, str]) -> None:
    context = decimal.getcontext()
    context.prec, context.rounding = value


def _get_umask(module: Any) -> int:
    mask: int = module.umask(0o077)  # it can only be read by setting it
    module.umask(mask)
    return mask


def generator_label(module: str) -> str:
    """Return the name of the setting for a library's random generator."""
    return f"{module} generator"


_RECORDED: Final = (
    Setting(SET_UP, lambda m: m.current.read(), lambda m, v: m.current.write(v)),
    Setting(
        "omitted set-up of libraries",
        lambda m: m.current.read_omissions(),
        lambda m, v: m.current.write_omissions(v),
        is_input=False,
    ),
)
_ARGUMENTS: Final = Setting(
    "value of sys.argv", lambda m: arguments.storable(m.argv), lambda _, v: arguments.put(v)
)
_OF_PYTHON: Final = {
    "decimal": Setting("decimal context", _get_decimal, _put_decimal, affects_results=True),
    "logging": Setting(
        "logging set-up", lambda _: loggers.read(), lambda _, v: loggers.write(v), is_input=False
    ),
    "warnings": Setting("warning filters", _get_filters, _put_filters, is_input=False),
    "sys": Setting(
        "recursion limit",
        lambda m: m.getrecursionlimit(),
        lambda m, v: m.setrecursionlimit(v),
        is_input=False,
    ),
    "os": Setting("umask", _get_umask, lambda m, mask: m.umask(mask), is_sent=False),
}


def _declared(packages: Collection[str], *, is_sent: bool) -> list[tuple[str, Setting]]:
    """Return the settings of Python and of some packages, each after its module, in their stored order."""
    found = [(_RECORD, setting) for setting in _RECORDED]
    for module, generator in generators_of(packages).items():
        found.append((module, Setting(generator_label(module), generator.get, generator.put, is_input=False)))
    found += SETTINGS.with_modules(packages)
    found += [*_OF_PYTHON.items(), ("sys", _ARGUMENTS)]
    return [(module, setting) for module, setting in found if setting.is_sent == is_sent]


def of_imported() -> dict[str, Setting]:
    """Return the settings that this process may send, by name."""
    return {setting.name: setting for _, setting in _declared(registry.imported(), is_sent=True)}


@functools.cache
def find(name: str, *, is_sent: bool = True) -> tuple[str, Setting]:
    """Return the module and the setting for a stored name, or raise `LookupError`."""
    for packages in (registry.imported(), registry.packages()):  # the latter loads all integrations
        for module, setting in _declared(packages, is_sent=is_sent):
            if setting.name == name:
                return module, setting
    raise LookupError("its integration is not installed in this Python environment")


def read(*, is_sent: bool = True) -> dict[str, Any]:
    """Return the settings of the libraries that are loaded. A note names those that are left out."""
    values = {}
    unsupported = set(SETTINGS.declared(registry.imported())).difference(SETTINGS.active())
    for home, setting in _declared(registry.imported(), is_sent=is_sent):
        module = libraries.loaded(home)
        if module is None or setting in unsupported:
            continue
        absent = [KeyError] if home == _RECORD else []
        with reading_settings(setting.name), contextlib.suppress(*absent):
            values[setting.name] = setting.get(module)
    return values


def write(values: Mapping[str, Any]) -> list[str]:
    """Apply the settings of the installed libraries. Return a note for each failure."""
    problems = []
    for name in sorted(values, key=lambda name: name != SET_UP):  # its calls may change the other settings
        try:
            put(name, values[name])
        except ImportError:
            continue
        except Exception as error:  # noqa: BLE001 - another version of the library may raise anything
            problems.append(not_applied(name, error))
    return problems


def put(name: str, value: Any, *, is_sent: bool = True) -> None:
    """Import the module of a setting, and apply the setting."""
    home, setting = find(name, is_sent=is_sent)
    module = importlib.import_module(home)
    if setting in SETTINGS.declared([registry.package_of(home)]) and setting not in SETTINGS.for_module(home):
        raise NotSupported(f"this version of {home} is not supported")
    if not is_sent and is_equal(setting.get(module), value):  # choosing a GPU would initialize it
        return
    if module is warnings:  # `catch_warnings` would undo the new filters
        setting.put(module, value)
        return
    with warnings.catch_warnings(action="ignore"):  # such as the deprecation of an option
        setting.put(module, value)


def not_applied(name: str, error: Exception) -> str:
    """Return the note for a setting that raised an error."""
    return f"the {name} could not be applied ({type(error).__name__}: {error})"


@contextlib.contextmanager
def reading_settings(label: str) -> Iterator[None]:
    """Record an error in the block for `take_notes`, and continue after the block."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - another version of the library may raise anything
        _errors[label] = first_line(f"{type(error).__name__}: {error}", 200)
    else:
        _errors.pop(label, None)


def read_each(library: str, readers: Mapping[str, Callable[[], Any]]) -> dict[str, Any]:
    """Return the results of those readers that succeed."""
    values = {}
    for name, read in readers.items():
        with reading_settings(f"{library} setting {name!r}"):
            values[name] = read()
    return values


def take_notes(here: str, there: str) -> list[str]:
    """Return a note for each setting that could not be read since the last call."""
    notes = [
        f"the {label} could not be read in the {here} ({error}), so the {there} may have another value"
        for label, error in _errors.items()
    ]
    _errors.clear()
    return notes


# Carries the values of an experiment's configuration, which a library keeps for the whole process. A job must
# never run with a default in place of such a value. One that cannot be stored therefore arrives as
# `WITHHELD`, and the integration raises `refusal` when the job reads it.


def stored(name: str, value: object) -> Stored:
    """Return the form in which a named value is part of a setting."""
    from lakeshore.functions.pickler import size_of  # `%load_ext lakeshore` must not wait for cloudpickle

    is_small = type(value) in (bool, float, type(None)) or 0 < size_of(value) <= _LARGEST_BYTES
    return (value,) if is_small and not is_possible_credential(name, value) else WITHHELD


def refusal(subject: str) -> TransportError:
    """Return the error for code that reads a value which was `WITHHELD`."""
    return TransportError(
        f"{subject} was not copied from the process that set it, because its value may be a credential, is "
        "large, or cannot be pickled. Set it in the code that uses it, for example from an environment "
        "variable."
    )
