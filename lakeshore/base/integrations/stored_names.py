"""Keep the names by which stored pickles refer to the functions and classes of integrations.

Queued jobs and stored results contain these names, digests depend on them, and older workers look for them.
`tests/released/test_pickled_names.py` lists them all.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any, Final, TypeVar

T = TypeVar("T", bound=Callable[..., Any])

_MOVED: Final = {
    "cells.arrays": {"torch.tensors": "fill_tensor make_tensor"},
    "cells.bulks.slices": {"numpy.bulks": "load_array"},
    "cells.devices.reducers": {"torch.devices.reducers": "make_device make_generator make_storage"},
    "cells.opened.hdf5": {"h5py.pickling": "closed reopen"},
    "cells.resume.files.csv_chunks": {"pandas.resume": "_reopen"},
    "cells.resume.files.tensorboard": {"torch.clients": "_writer"},
    "cells.resume.frameworks.keras": {"keras.training": "Checkpoint Progress"},
    "cells.resume.frameworks.keras_objects": {
        "keras.attributes": "fill_container ids_of indices_by_id node_keys"
    },
    "cells.resume.frameworks.lightning": {"lightning.resume": "Checkpoint Progress"},
    "cells.resume.frameworks.transformers": {"transformers.resume": "Checkpoint Progress"},
    "cells.resume.iterators.bars": {"tqdm.resume": "_blank_bar _fill_bar", "rich.resume": "_continue_track"},
    "cells.resume.iterators.loaders": {
        "torch.snapshots.loaders": "_Epoch _History _Saved _blank _fill_without_workers _postpone"
    },
    "cells.resume.modes.pytorch": {"torch.snapshots.modes": "Saved _Autocast _Autograd _Inference"},
    "cells.resume.modes.reducers": {
        "numpy.resume": "_entered_errstate",
        "threadpoolctl.resume": "_entered_limiter",
    },
    "cells.resume.process.figures": {"matplotlib.resume": "_Open"},
    "cells.trained.accelerated": {
        "accelerate.pickling": "loader_device process_attribute",
        "transformers.pickling": "arguments_attribute",
    },
    "cells.trained.boosting": {"xgboost.pickling": "load_matrix"},
    "cells.trained.compiled": {"torch.compiled": "decorated make_context make_script"},
    "cells.trained.keras_parts": {"keras.parts": "blank"},
    "cells.trained.loops": {"torch.loops": "StoppedWorkers"},
    "cells.trained.modules": {"torch.modules": "AbsentDevices device_ids hook_id"},
    "cells.trained.seeds": {"keras.pickling": "load_custom load_layer"},
    "cells.updates": {"torch.tensors": "set_tensor"},
    "cells.views": {"numpy.pickling": "view"},
    "functions.columns": {"numpy.functions": "fill_objects"},
    "functions.reducers": {"torch.functions": "make_tensor"},
}
"""For each module that pickles name, the modules of integrations that now have its members."""


def stored_as(module: str) -> Callable[[T], T]:
    """Make pickles refer to a function or class as a member of another module of lakeshore."""

    def rename(obj: T) -> T:
        home = importlib.import_module(f"lakeshore.{module}")
        obj.__module__ = home.__name__  # this very object, which a pickle stores only once
        setattr(home, obj.__name__, obj)
        return obj

    return rename


def aliases(module: str) -> Callable[[str], object]:
    """Return the ``__getattr__`` of such a module, which loads the integration that a pickle needs."""
    homes = _MOVED[module.removeprefix("lakeshore.")]

    def find(name: str) -> object:
        for home, names in homes.items():
            if name in names.split():
                return getattr(importlib.import_module(f"lakeshore.integrations.{home}"), name)
        raise AttributeError(name)

    return find
