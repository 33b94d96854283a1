"""Chooses the libraries that a process may have imported before it gets a notebook's call.

They are the installed ones that the notebook and the user's modules have imported, in that order. A call gets
none if one of those modules prepares an import. See `lakeshore.worker.spares` for the worker's side.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.modules import (
    is_fixed_path,
    is_own,
    is_standard_or_ours,
    location_of,
    namespace_of,
)
from lakeshore.base import hooks
from lakeshore.base.integrations.registry import package_of
from lakeshore.functions.project.bundle import Bundle

_OF_THE_KERNEL: Final = frozenset({"IPython", "google", "ipykernel", "ipywidgets", "lakeshore_widgets"})
"""Notebooks name these packages, and Colab's, for their own sake."""
_READ_LATER: Final = (
    r"PATH|PYTHON(PATH|HASHSEED)|(DY)?LD_LIBRARY_PATH"  # only new processes read these
    r"|CUBLAS_WORKSPACE_CONFIG|CUDA_(VISIBLE_DEVICES|DEVICE_ORDER|LAUNCH_BLOCKING)"  # at a GPU's first use
    r"|MASTER_(ADDR|PORT)|PL_GLOBAL_SEED|TOKENIZERS_PARALLELISM|WANDB_\w+|QT_\w+"
)
"""The commonly assigned variables that no preloaded library reads during its import."""
_STEERS: Final = re.compile(
    rf"""\.environb?\b(?!\.(get|copy|items)\b|\[[^]]*\](?!\ *\+?=[^=])  # any use but a read
        |(\[|\.setdefault\()["']({_READ_LATER})["'])
    |import\ environ|del\ os\.environ|putenv|unsetenv|load_dotenv|setup_root|exec_module|run_path
    |setdlopenflags|sched_setaffinity|in\ sys\.modules
    |(setLevel\(|simplefilter\(|filterwarnings\(.error)(?s:.*)\n(import|from)\b""".encode(),
    re.VERBOSE,
)
"""Matches source whose effect may depend on coming before a library. A false alarm only costs time."""
_named: Final[set[str]] = set()
"""The libraries that the notebook has had a name for. Deleting that name does not undo the import."""


def of_notebook() -> tuple[str, ...]:
    """Return the libraries of this process that a worker may import ahead."""
    return _of_notebook(len(sys.modules), len(_notebooks_names()))


def before(bundle: Bundle) -> tuple[str, ...]:
    """Return those that may be imported before the user's modules, which is either all of them or none."""
    steers = any(_steers(each.source) for each in bundle.modules.values() if each.mark)
    return () if steers else of_notebook()


@functools.lru_cache(maxsize=1)
def _of_notebook(n_modules: int, n_names: int) -> tuple[str, ...]:
    _named.update(_packages_named_in(_notebooks_names(), set()))
    named = _named.union(map(package_of, hooks.large_modules())) - _OF_THE_KERNEL
    # Python lists a module when its import ends, so each library follows those that it needs.
    return tuple(name for name in list(sys.modules) if name in named and _is_installed(sys.modules[name]))


def _is_installed(module: object) -> bool:
    """Return whether a module comes from a package that is not editable, and so changes only as a whole."""
    return any(map(is_fixed_path, location_of(module).places))


def _notebooks_names() -> Mapping[str, Any]:
    return namespace_of(sys.modules.get("__main__"))


def _packages_named_in(names: Mapping[str, Any], seen: set[str]) -> Iterator[str]:
    """Yield the libraries that a namespace and the user's modules in it have imported."""
    for value in list(names.values()):
        home = _home_of(value)
        if home is None or home in seen or home not in sys.modules or is_standard_or_ours(home):
            continue
        seen.add(home)
        if is_own(sys.modules[home]):
            yield from _packages_named_in(namespace_of(sys.modules[home]), seen)
        else:
            yield package_of(home)


def _home_of(value: object) -> str | None:
    kind = type(value)
    name = None
    if issubclass(kind, ModuleType):
        name = namespace_of(value).get("__name__")
    elif kind is FunctionType or issubclass(kind, type):
        name = getattr(value, "__module__", None)
    return name if type(name) is str and name != "__main__" else None


@functools.lru_cache(maxsize=4096)
def _steers(source: bytes) -> bool:
    return _STEERS.search(source) is not None
