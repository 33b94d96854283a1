"""The process state that a cell depends on: random generators, library settings and `sys.path`.

A setting is only read if its library is already loaded. Settings are sent to the job and back to the kernel.
Their values are pickled and hashed, so they consist of plain tuples, lists and dicts.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.cells import libraries
from lakeshore.cells.devices import default_device
from lakeshore.cells.generators import GENERATORS
from lakeshore.functions.logs import KERNEL_LOGGERS
from lakeshore.patching import tolerating

INLINE_BACKEND: Final = "module://matplotlib_inline.backend_inline"


class Setting(NamedTuple):
    """How to read and write one setting; both functions take its module first.

    Attributes
    ----------
    is_input : bool
        Whether a different value prevents reusing a job. False for state that changes whenever the library
        is used.
    """

    module: str
    get: Callable[[Any], Any]
    put: Callable[[Any, Any], object]
    is_input: bool = True


def is_equal(first: Any, second: Any) -> bool:
    """Return whether two values of a setting are equal. Values that cannot be compared are not."""
    try:
        return first is second or bool(first == second)
    except Exception:  # noqa: BLE001 - the result may be an array, and a user's object may raise anything
        return False


_LAZY_RC: Final = ("backend", "backend_fallback", "interactive")
"""Parameters that change when the first figure is created."""
_FILE_BACKENDS: Final = ("agg", "cairo", "pdf", "pgf", "ps", "svg")
"""Backends that only write files. With any other backend, a job displays its figures inline."""


def _get_rc(matplotlib: Any) -> dict[str, Any]:
    default = dict(dict.items(matplotlib.rcParamsDefault))  # its own methods would choose a backend
    items = dict.items(matplotlib.rcParams)
    changed = {
        key: value for key, value in items if key not in _LAZY_RC and not is_equal(value, default.get(key))
    }
    backend = str(dict.get(matplotlib.rcParams, "backend")).lower()
    if backend in _FILE_BACKENDS:
        changed["backend"] = backend
    return changed


def _put_rc(matplotlib: Any, changed: dict[str, Any]) -> None:
    default = dict(dict.items(matplotlib.rcParamsDefault))
    before = _get_rc(matplotlib)
    if before.get("backend") != changed.get("backend"):
        matplotlib.use(changed.get("backend", INLINE_BACKEND))
    wanted = {key: default[key] for key in before if key in default} | changed
    matplotlib.rcParams.update(
        {key: value for key, value in wanted.items() if key in default and key not in _LAZY_RC}
    )


def _get_pandas(pandas: Any) -> dict[str, Any]:
    options = {}
    config = pandas._config.config
    for key, option in config._registered_options.items():
        value = config._global_config
        for part in key.split("."):
            value = value[part]
        # The default of the first depends on whether there is a kernel.
        if key == "display.max_columns" or not is_equal(value, option.defval):
            options[key] = value
    return options


def _put_pandas(pandas: Any, options: dict[str, Any]) -> None:
    for key in _get_pandas(pandas).keys() - options.keys():
        pandas.reset_option(key)
    for key, value in options.items():
        pandas.set_option(key, value)


def _get_numpy(numpy: Any) -> tuple[dict[str, Any], dict[str, str]]:
    return numpy.get_printoptions(), numpy.geterr()


def _put_numpy(numpy: Any, value: tuple[dict[str, Any], dict[str, str]]) -> None:
    printing, errors = value
    numpy.set_printoptions(**printing)
    numpy.seterr(**errors)


def _get_torch(torch: Any) -> dict[str, Any]:
    return {
        "dtype": torch.get_default_dtype(),
        "device": default_device.read(torch),
        "grad": torch.is_grad_enabled(),
        "deterministic": torch.are_deterministic_algorithms_enabled(),
        "warn_only": torch.is_deterministic_algorithms_warn_only_enabled(),
        "cudnn": (torch.backends.cudnn.deterministic, torch.backends.cudnn.benchmark),
        "matmul": torch.get_float32_matmul_precision(),
        "print": dict(vars(torch._tensor_str.PRINT_OPTS)),
    }


def _put_torch(torch: Any, value: dict[str, Any]) -> None:
    now = _get_torch(torch)
    torch.set_default_dtype(value["dtype"])
    torch.set_grad_enabled(value["grad"])
    default_device.write(torch, value["device"])
    # These setters have side effects even if the value does not change.
    if (value["deterministic"], value["warn_only"]) != (now["deterministic"], now["warn_only"]):
        torch.use_deterministic_algorithms(value["deterministic"], warn_only=value["warn_only"])
    if value["matmul"] != now["matmul"]:
        torch.set_float32_matmul_precision(value["matmul"])
    torch.backends.cudnn.deterministic, torch.backends.cudnn.benchmark = value["cudnn"]
    vars(torch._tensor_str.PRINT_OPTS).update(value["print"])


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


class _Handler(NamedTuple):
    """A standard handler of `logging`. `target` is "stdout", "stderr" or the path of a file."""

    target: str
    level: int
    format: str | None
    date_format: str | None
    style: str


_OF_ONE_RUN: Final = "wandb"
"""This logger has a handler for each active run, whose format only works with that handler's filter."""

_Loggers = dict[str, tuple[int, bool, list[tuple[Any, ...]]]]
"""The level, the propagation flag and each `_Handler` as a plain tuple, by the name of the logger."""


def _loggers(logging: Any) -> dict[str, Any]:
    known = {"": logging.root, **logging.root.manager.loggerDict}
    return {name: each for name, each in known.items() if issubclass(type(each), logging.Logger)}


def _get_logging(logging: Any) -> _Loggers:
    configured: _Loggers = {}
    for name, logger in _loggers(logging).items():
        if (logger.level or logger.handlers) and name not in KERNEL_LOGGERS and name != _OF_ONE_RUN:
            forms = [_form_of(logging, handler) for handler in logger.handlers]
            configured[name] = (logger.level, logger.propagate, [tuple(form) for form in forms if form])
    return configured


def _form_of(logging: Any, handler: Any) -> _Handler | None:
    """Describe a standard handler. Return None for any other, since a library sets up its own subclasses."""
    if type(handler) is logging.FileHandler:
        target = handler.baseFilename
    elif type(handler) is logging.StreamHandler:
        target = "stdout" if handler.stream is sys.stdout else "stderr"
    else:
        return None
    formatter = handler.formatter
    if "_style" not in libraries.attributes_of(formatter):  # None, or any object with a method `format`
        formatter = logging.Formatter()
    styles = {logging.StrFormatStyle: "{", logging.StringTemplateStyle: "$"}
    style = styles.get(type(formatter._style), "%")
    return _Handler(target, handler.level, formatter._fmt, formatter.datefmt, style)


def _put_logging(logging: Any, loggers: _Loggers) -> None:
    for name, (level, propagates, forms) in loggers.items():
        logger = logging.getLogger(name)
        if logger.level != level:  # setting it clears the caches of all loggers
            logger.setLevel(level)
        logger.propagate = propagates
        _put_handlers(logging, logger, [_Handler(*form) for form in forms])


def _put_handlers(logging: Any, logger: Any, wanted: list[_Handler]) -> None:
    """Give a logger these standard handlers. One that it already has for a target is kept and adjusted."""
    own = {}
    for handler in logger.handlers:
        form = _form_of(logging, handler)
        if form is not None:
            own[form.target] = handler
    for target in own.keys() - {form.target for form in wanted}:
        logger.removeHandler(own[target])
    for form in wanted:
        handler = own.get(form.target) or _new_handler(logging, form.target)
        if handler is None:
            continue
        if _form_of(logging, handler) != form:
            handler.setLevel(form.level)
            handler.setFormatter(logging.Formatter(form.format, form.date_format, form.style))
        logger.addHandler(handler)


def _new_handler(logging: Any, target: str) -> Any:
    """Return a handler for a target, or None if this machine lacks the directory of its file."""
    if target in ("stdout", "stderr"):
        return logging.StreamHandler(getattr(sys, target))
    if Path(target).parent.is_dir():
        return logging.FileHandler(target, delay=True)
    return None


def follow_log_files() -> None:
    """Seek the file handlers of `logging` to the end, since a job may have appended to their files."""
    logging = importlib.import_module("logging")
    with tolerating("follow the files of logging"):
        for logger in _loggers(logging).values():
            for handler in logger.handlers:
                if type(handler) is logging.FileHandler and handler.stream is not None:
                    with contextlib.suppress(OSError, ValueError):  # it is closed, or not a regular file
                        handler.stream.seek(0, os.SEEK_END)


def _put_dict(target: dict[str, Any], value: dict[str, Any]) -> None:
    target.clear()
    target.update(value)


def _get_decimal(decimal: Any) -> tuple[int, str]:
    context = decimal.getcontext()
    return context.prec, context.rounding


def _put_decimal(decimal: Any, value: tuple[int, str]) -> None:
    context = decimal.getcontext()
    context.prec, context.rounding = value


def _put_next_hook(hooks: Any, number: int) -> None:
    # A tensor keeps its hooks by number, so a new one must not get the number of one that was sent.
    hooks.RemovableHandle.next_id = max(number, hooks.RemovableHandle.next_id)


def generator_label(module: str) -> str:
    """Return the name in `SETTINGS` of a library's random generator."""
    return f"{module} generator"


SETTINGS: Final[Mapping[str, Setting]] = {
    **{
        generator_label(name): Setting(name, each.get, each.put, is_input=False)
        for name, each in GENERATORS.items()
    },
    "NumPy settings": Setting("numpy", _get_numpy, _put_numpy),
    "pandas options": Setting("pandas", _get_pandas, _put_pandas),
    "matplotlib rcParams": Setting("matplotlib", _get_rc, _put_rc),
    "PyTorch settings": Setting("torch", _get_torch, _put_torch),
    "number of PyTorch's next hook": Setting(
        "torch.utils.hooks",
        lambda m: m.RemovableHandle.next_id,
        _put_next_hook,
        is_input=False,
    ),
    "scikit-learn settings": Setting("sklearn", lambda m: m.get_config(), lambda m, v: m.set_config(**v)),
    "SymPy printing": Setting(
        "sympy.printing.printer",
        lambda m: dict(m.Printer._global_settings),
        lambda m, value: _put_dict(m.Printer._global_settings, value),
    ),
    "mpmath precision": Setting("mpmath", lambda m: m.mp.prec, lambda m, v: setattr(m.mp, "prec", v)),
    "decimal context": Setting("decimal", _get_decimal, _put_decimal),
    "logging set-up": Setting("logging", _get_logging, _put_logging, is_input=False),
    "warning filters": Setting("warnings", _get_filters, _put_filters, is_input=False),
    "recursion limit": Setting(
        "sys", lambda m: m.getrecursionlimit(), lambda m, v: m.setrecursionlimit(v), is_input=False
    ),
}
"""The settings, by the name that messages display. The names are also stored with jobs."""


def read() -> dict[str, Any]:
    """Return the settings of the libraries that are loaded."""
    values = {}
    for name, setting in SETTINGS.items():
        module = libraries.loaded(setting.module)
        if module is None:
            continue
        # Another version of the library may store it elsewhere. The other process then uses its default.
        with tolerating(f"read the {name}"), contextlib.suppress(AttributeError, KeyError, RuntimeError):
            values[name] = setting.get(module)
    return values


def write(values: Mapping[str, Any]) -> list[str]:
    """Apply the settings of the installed libraries. Return a note for each failure."""
    problems = []
    for name, value in values.items():
        try:
            _put(SETTINGS[name], value)
        except ImportError:
            continue
        except Exception as error:  # noqa: BLE001 - another version of the library may raise anything
            problems.append(not_applied(name, error))
    return problems


def _put(setting: Setting, value: Any) -> None:
    module = importlib.import_module(setting.module)
    if module is warnings:  # `catch_warnings` would undo the new filters
        setting.put(module, value)
        return
    with warnings.catch_warnings(action="ignore"):  # such as the deprecation of an option
        setting.put(module, value)


def not_applied(name: str, error: Exception) -> str:
    """Return the note for a setting that raised an error."""
    return f"the {name} could not be applied ({type(error).__name__}: {error})"


def import_all(names: list[str]) -> None:
    """Import modules for their side effects, skipping those that this process cannot import."""
    for name in names:
        if name not in sys.modules:
            # The kernel has already displayed the output of this import.
            with contextlib.suppress(Exception), contextlib.redirect_stdout(None):
                importlib.import_module(name)
