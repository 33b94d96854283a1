"""The process state that a cell depends on: random generators, library settings and `sys.path`.

A setting is only read if its library is already loaded. Settings are sent to the job and back to the kernel.
Their values are pickled and hashed, so they consist of plain tuples, lists and dicts.
What the user's statements have changed in any other library is a setting too: see `lakeshore.cells.set_up`.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.cells import framework_settings, polars_settings
from lakeshore.cells.generators import GENERATORS
from lakeshore.cells.settings import loggers, unread
from lakeshore.integrations import libraries
from lakeshore.integrations.imports import patched
from lakeshore.integrations.torch.devices import default_device

INLINE_BACKEND: Final = "module://matplotlib_inline.backend_inline"
SET_UP: Final = "set-up of libraries"
"""The name in `SETTINGS` of the changes that statements have made to libraries. Without any, it is absent."""
_RECORD: Final = "lakeshore.cells.set_up.record"


class Setting(NamedTuple):
    """How to read and write one setting; both functions take its module first.

    Attributes
    ----------
    is_input : bool
        Whether a different value prevents reusing a job. False for state that changes whenever the library
        is used.
    affects_results : bool
        Whether a different value starts a new job. Otherwise it is ambiguous, as a display setting is.
    is_early : bool
        Whether loading a variable may depend on it, so that it is also applied before that.
    """

    module: str
    get: Callable[[Any], Any]
    put: Callable[[Any, Any], object]
    is_input: bool = True
    affects_results: bool = False
    is_early: bool = False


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
    with contextlib.suppress(AttributeError):  # only private names tell the defaults
        return _changed_options(pandas)
    with warnings.catch_warnings(action="ignore"):  # some options are deprecated
        return dict(_all_options(pandas.options, ""))


def _all_options(group: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    for name in dir(group):
        value = getattr(group, name)
        if type(value) is type(group):
            yield from _all_options(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _changed_options(pandas: Any) -> dict[str, Any]:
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
        if not is_equal(value, pandas.get_option(key)):
            pandas.set_option(key, value)


def _get_numpy(numpy: Any) -> tuple[dict[str, Any], dict[str, str]]:
    return numpy.get_printoptions(), numpy.geterr()


def _put_numpy(numpy: Any, value: tuple[dict[str, Any], dict[str, str]]) -> None:
    printing, errors = value
    numpy.set_printoptions(**printing)
    numpy.seterr(**errors)


def _get_torch(torch: Any) -> dict[str, Any]:
    readers = {
        "dtype": torch.get_default_dtype,
        "device": lambda: default_device.read(torch),
        "grad": torch.is_grad_enabled,
        "deterministic": lambda: torch.are_deterministic_algorithms_enabled(),
        "warn_only": lambda: torch.is_deterministic_algorithms_warn_only_enabled(),
        "cudnn": lambda: (torch.backends.cudnn.deterministic, torch.backends.cudnn.benchmark),
        "matmul": lambda: _matmul_precision(torch),
        "print": lambda: dict(vars(torch._tensor_str.PRINT_OPTS)),
    }
    return unread.read_each("PyTorch", readers)


def _matmul_precision(torch: Any) -> str | None:
    with contextlib.suppress(RuntimeError):  # `fp32_precision` was used instead, which is among the flags
        return str(torch.get_float32_matmul_precision())
    return None


def _put_torch(torch: Any, value: dict[str, Any]) -> None:
    now = _get_torch(torch)
    # Some setters have side effects even if the value does not change.
    changed = {name for name in value if value[name] != now.get(name)}
    value = now | value
    torch.set_default_dtype(value["dtype"])
    torch.set_grad_enabled(value["grad"])
    if "device" in value:
        default_device.write(torch, value["device"])
    if changed & {"deterministic", "warn_only"}:
        torch.use_deterministic_algorithms(value["deterministic"], warn_only=value.get("warn_only", False))
    if "matmul" in changed and value["matmul"] is not None:
        torch.set_float32_matmul_precision(value["matmul"])
    if "cudnn" in changed:
        torch.backends.cudnn.deterministic, torch.backends.cudnn.benchmark = value["cudnn"]
    if "print" in changed:
        torch.set_printoptions(**value["print"])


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
    SET_UP: Setting(_RECORD, lambda m: m.current.read(), lambda m, v: m.current.write(v)),
    "omitted set-up of libraries": Setting(
        _RECORD,
        lambda m: m.current.read_omissions(),
        lambda m, v: m.current.write_omissions(v),
        is_input=False,
    ),
    **{
        generator_label(name): Setting(name, each.get, each.put, is_input=False)
        for name, each in GENERATORS.items()
    },
    "NumPy settings": Setting("numpy", _get_numpy, _put_numpy),
    "pandas options": Setting("pandas", _get_pandas, _put_pandas),
    "matplotlib rcParams": Setting("matplotlib", _get_rc, _put_rc),
    "PyTorch settings": Setting("torch", _get_torch, _put_torch, affects_results=True),
    "PyTorch flags": Setting(
        "torch", framework_settings.get_torch, framework_settings.put_torch, affects_results=True
    ),
    "number of PyTorch's next hook": Setting(
        "torch.utils.hooks",
        lambda m: m.RemovableHandle.next_id,
        _put_next_hook,
        is_input=False,
    ),
    # Without ``jax_enable_x64``, for example, loading would round the arrays.
    "JAX options": Setting(
        "jax", framework_settings.get_jax, framework_settings.put_jax, affects_results=True, is_early=True
    ),
    "Keras settings": Setting(
        "keras",
        framework_settings.get_keras,
        framework_settings.put_keras,
        affects_results=True,
        is_early=True,
    ),
    "counters of Keras": Setting(
        "keras", framework_settings.get_counters, framework_settings.put_counters, is_input=False
    ),
    "polars settings": Setting(
        "polars", polars_settings.get_config, polars_settings.put_config, is_early=True
    ),
    "polars generator": Setting("polars", polars_settings.get_generator, polars_settings.put_generator),
    "scikit-learn settings": Setting(
        "sklearn", lambda m: m.get_config(), lambda m, v: m.set_config(**v), affects_results=True
    ),
    "SymPy printing": Setting(
        "sympy.printing.printer",
        lambda m: dict(m.Printer._global_settings),
        lambda m, value: _put_dict(m.Printer._global_settings, value),
    ),
    "mpmath precision": Setting(
        "mpmath", lambda m: m.mp.prec, lambda m, v: setattr(m.mp, "prec", v), affects_results=True
    ),
    "decimal context": Setting("decimal", _get_decimal, _put_decimal, affects_results=True),
    "logging set-up": Setting("logging", loggers.read, loggers.write, is_input=False),
    "warning filters": Setting("warnings", _get_filters, _put_filters, is_input=False),
    "recursion limit": Setting(
        "sys", lambda m: m.getrecursionlimit(), lambda m, v: m.setrecursionlimit(v), is_input=False
    ),
}
"""The settings, by the name that messages display. The names are also stored with jobs."""


@contextlib.contextmanager
def watching() -> Iterator[None]:
    """Record the settings that libraries do not reveal afterwards, while the block runs."""
    with patched(
        {
            "torch": lambda _, torch: framework_settings.threads.note_default(torch),
            "polars": lambda patches, _: polars_settings.remember_seeds(patches),
        }
    ):
        yield


def read() -> dict[str, Any]:
    """Return the settings of the libraries that are loaded. `unread` names those that are left out."""
    values = {}
    for name, setting in SETTINGS.items():
        module = libraries.loaded(setting.module)
        if module is None:
            continue
        absent = [KeyError] if setting.module == _RECORD else []
        with unread.reading(name), contextlib.suppress(*absent):
            values[name] = setting.get(module)
    return values


def write(values: Mapping[str, Any]) -> list[str]:
    """Apply the settings of the installed libraries. Return a note for each failure."""
    problems = []
    for name in sorted(values, key=lambda name: name != SET_UP):  # its calls may change the other settings
        try:
            _put(SETTINGS[name], values[name])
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
