"""The table of moved names, which lets stored pickles and queued jobs find what they refer to.

Stored pickles cannot be rewritten, since content is named by its hash. The import finder of
`lakeshore.base.own_code` therefore reads this table, which serves every unpickler. To move something that
``tests/released/test_pickled_names.py`` lists, add a row:

- A row without names redirects a whole module, or a package with all its modules. Never reuse the old name.
- A row with names moves single functions and classes. **They keep their stored names** in new pickles too.
  Use such a row for whatever a stored digest contains, because a schedule and a snapshot are recognized by
  their digests. The old module may stay, move or disappear.

The old side of a row never changes. After a second move, update the new side.

``import lakeshore`` loads this module, so it must import little.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple


class Move(NamedTuple):
    """A row of the table. Its modules are given without ``lakeshore.``, and a renamed name as ``old=new``."""

    old: str
    new: str
    names: str = ""

    def pairs(self) -> Iterator[tuple[str, str]]:
        """Yield the old and the new spelling of each name."""
        for entry in self.names.split():
            old, _, new = entry.partition("=")
            yield old, new or old


MOVES: Final = (
    Move("cells.arrays", "integrations.torch.tensors", "fill_tensor make_tensor"),
    Move("cells.bulks.slices", "stored_loaders", "load_array"),
    Move("cells.call_settings.own_classes", "calls.earlier", "of_job"),
    Move(
        "cells.devices.reducers",
        "integrations.torch.devices.reducers",
        "make_device make_generator make_storage",
    ),
    Move("cells.opened.hdf5", "integrations.h5py.pickling", "closed reopen"),
    Move("cells.resume.files.csv_chunks", "integrations.pandas.resume", "_reopen"),
    Move("cells.resume.files.tensorboard", "stored_loaders", "_writer=summary_writer"),
    Move("cells.resume.frameworks.keras", "integrations.keras.training", "Checkpoint Progress"),
    Move(
        "cells.resume.frameworks.keras_objects",
        "integrations.keras.attributes",
        "fill_container ids_of indices_by_id node_keys",
    ),
    Move("cells.resume.frameworks.lightning", "integrations.lightning.resume", "Checkpoint Progress"),
    Move("cells.resume.frameworks.transformers", "integrations.transformers.resume", "Checkpoint Progress"),
    Move("cells.resume.iterators.bars", "integrations.rich.resume", "_continue_track"),
    Move("cells.resume.iterators.bars", "integrations.tqdm.resume", "_blank_bar _fill_bar"),
    Move(
        "cells.resume.iterators.loaders",
        "integrations.torch.snapshots.loaders",
        "_Epoch _History _Saved _blank _fill_without_workers _postpone",
    ),
    Move("cells.resume.iterators.structs", "stored_loaders"),
    Move("cells.resume.lossy", "stored_loaders", "_blank=blank_container _fill=fill_container"),
    Move(
        "cells.resume.modes.pytorch",
        "integrations.torch.snapshots.modes",
        "Saved _Autocast _Autograd _Inference",
    ),
    Move("cells.resume.modes.reducers", "integrations.numpy.resume", "_entered_errstate"),
    Move("cells.resume.modes.reducers", "integrations.threadpoolctl.resume", "_entered_limiter"),
    Move("cells.resume.process.figures", "integrations.matplotlib.resume", "_Open"),
    Move("cells.trained.accelerated", "integrations.accelerate.pickling", "loader_device process_attribute"),
    Move("cells.trained.accelerated", "integrations.transformers.pickling", "arguments_attribute"),
    Move("cells.trained.boosting", "integrations.xgboost.pickling", "load_matrix"),
    Move("cells.trained.compiled", "integrations.torch.compiled", "decorated make_context make_script"),
    Move("cells.trained.keras_parts", "integrations.keras.parts", "blank"),
    Move("cells.trained.loops", "integrations.torch.loops", "StoppedWorkers"),
    Move("cells.trained.modules", "integrations.torch.modules", "AbsentDevices device_ids hook_id"),
    Move("cells.trained.seeds", "integrations.keras.pickling", "load_custom load_layer"),
    Move("cells.updates", "integrations.torch.tensors", "set_tensor"),
    Move("cells.views", "integrations.numpy.pickling", "view"),
    Move("functions.separate", "stored_loaders", "load_container member"),
    Move("functions.columns", "integrations.numpy.functions", "fill_objects"),
    Move("functions.reducers", "integrations.torch.functions", "make_tensor"),
    Move("functions.thunk", "functions.options", "Options"),
    Move("patching", "base.patching", "_Mark"),
    Move("worker.patches", "worker.patches.ipython", "_clear"),
    Move("worker.patches", "worker.patches.streams", "OutputStream"),
)


def _parents(module: str) -> Iterator[str]:
    """Yield the name of a module, and then those of its packages."""
    while module:
        yield module
        module = module.rpartition(".")[0]


_REDIRECTED: Final = {f"lakeshore.{move.old}": f"lakeshore.{move.new}" for move in MOVES if not move.names}
_LEFT: Final = {each for move in MOVES for each in _parents(f"lakeshore.{move.old}")}
"""The modules that can be imported even if their files are gone."""
_ENTERED: Final = {f"lakeshore.{move.new}" for move in MOVES if move.names}


def _redirected(module: str) -> str | None:
    """Return the name that a module has today, if it has moved as a whole."""
    old = next(filter(_REDIRECTED.__contains__, _parents(module)), None)
    return None if old is None else _REDIRECTED[old] + module.removeprefix(old)


def concerns(module: str) -> bool:
    """Return whether the import of a module needs `with_moves`."""
    return module in _LEFT or module in _ENTERED or _redirected(module) is not None


def with_moves(module: str, found: ModuleSpec | None) -> ModuleSpec:
    """Return a spec that applies the table. `found` is that of the module's file, if there still is one."""
    if found is None:
        return ModuleSpec(module, _Loader(None), is_package=True)  # type: ignore[arg-type]
    found.loader = _Loader(found.loader)  # type: ignore[assignment]
    return found


class _Loader:
    """Runs a module with the loader of its file, if it has one, and then applies the table."""

    def __init__(self, of_file: Any) -> None:
        self._of_file = of_file

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        if self._of_file is not None:
            assert module.__spec__ is not None
            module.__loader__ = module.__spec__.loader = self._of_file  # tracebacks ask it for the source
            self._of_file.exec_module(module)
        _forward(module)
        for move in MOVES:
            if module.__name__ == f"lakeshore.{move.new}":
                for old, new in move.pairs():
                    _keep_name(getattr(module, new), f"lakeshore.{move.old}", old)


def _forward(module: ModuleType) -> None:
    """Let a module find the names that have left it. Single names load their new module on first use."""
    moves = [move for move in MOVES if move.names and module.__name__ == f"lakeshore.{move.old}"]
    places = {old: (f"lakeshore.{move.new}", new) for move in moves for old, new in move.pairs()}
    successor = _successor_of(module.__name__)

    def find(name: str) -> Any:
        if name in places:
            home, new = places[name]
            return getattr(import_module(home), new)
        if successor is None or name.startswith("__"):  # such as ``__file__``
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return getattr(successor, name)

    if places or successor is not None:
        vars(module)["__getattr__"] = find


def _successor_of(module: str) -> ModuleType | None:
    """Import the module that has replaced another one, if there is any."""
    new = _redirected(module)
    if new is None:
        return None
    try:
        return import_module(new)
    except ModuleNotFoundError as error:
        # Its package has moved, but the module itself had already lost all its names.
        if module in _LEFT and module not in _REDIRECTED and error.name in set(_parents(new)):
            return None
        raise


def _keep_name(moved: Any, module: str, name: str) -> None:
    """Make pickles refer to a function, or to a class and its methods, by the stored name."""
    home = import_module(module)  # cloudpickle would copy the member of a module that is not loaded
    defined_as = moved.__qualname__
    members = (each for each in vars(moved).values() if isinstance(each, (FunctionType, type)))
    own = [each for each in members if each.__qualname__.startswith(f"{defined_as}.")]
    for each in (moved, *own):
        each.__module__ = home.__name__  # this very string, which a pickle stores only once
        each.__qualname__ = name + each.__qualname__.removeprefix(defined_as)
    setattr(home, name, moved)
