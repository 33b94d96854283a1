"""Find the integration of a package, load it on first use, and answer questions about its library."""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from lakeshore.base import own_code
from lakeshore.base.integrations.facts import Integration, Role, Trait
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.base.patching import report_once, tolerating

ENTRY_POINTS: Final = "lakeshore.integrations"
"""The group of entry points. The name of each is a package, and its value the module of the integration."""

_LIBRARIES: Final = (
    "numpy", "pandas", "matplotlib", "torch", "jax", "keras", "polars", "sklearn", "sympy", "mpmath",
    "accelerate", "clearml", "cupy", "cv2", "datasets", "duckdb", "flax", "h5py", "huggingface_hub",
    "lightgbm", "lightning", "mlflow", "nltk", "numba", "plotly", "pyarrow", "rich", "safetensors", "scipy",
    "seaborn", "tensorflow", "threadpoolctl", "torchinfo", "torchvision", "tqdm", "transformers", "wandb",
    "xarray", "xgboost", "comet_ml", "joblib", "optuna", "pint", "tensorboard",
    "boto3", "httpx", "openai", "requests", "sqlalchemy", "truststore", "networkx",
    "astropy", "bokeh", "cvxpy", "gymnasium", "pyscf", "rdkit", "shapely",
    "absl", "gin", "omegaconf", "pydantic", "wrapt",
    "click", "fire", "hydra", "typer", "pyro", "triton",
)  # fmt: skip
_OTHER_PACKAGES: Final = {
    "Cython": "cython",
    "PIL": "pillow",
    "_duckdb": "duckdb",
    "_wrappers": "wrapt",
    "anthropic": "openai",
    "botocore": "boto3",
    "gym": "gymnasium",
    "httpcore": "httpx",
    "httpcore2": "httpx",
    "httpx2": "httpx",
    "jaxlib": "jax",
    "lightning_fabric": "lightning",
    "matplotlib_inline": "matplotlib",
    "mpl_toolkits": "matplotlib",
    "pylab": "matplotlib",
    "pytorch_lightning": "lightning",
    "tensorboardX": "tensorboard",
    "urllib3": "requests",
}
FILE_OPENERS: Final = [
    ("torch.serialization:_open_zipfile_writer", 0, "name_or_buffer", "w"),
    ("torch:load", 0, "f", "r"),
    *((f"safetensors.{name}:serialize_file", 1, "filename", "w") for name in ("torch", "numpy", "flax")),
    ("safetensors:safe_open", 0, "filename", "r"),
    ("h5py._hl.files:make_fid", 0, "name", ""),
    ("numpy.lib._datasource:open", 0, "path", ""),
    ("cv2:imread", 0, "filename", "r"),
    *((f"polars:read_{name}", 0, "source", "r") for name in ("csv", "json", "parquet")),
    *((f"polars.dataframe.frame:DataFrame.write_{name}", 1, "file", "w") for name in ("csv", "parquet")),
    *((f"pyarrow.{name}:read_{name}", 0, "input_file", "r") for name in ("csv", "json")),
    ("pandas.io.parquet:to_parquet", 1, "path", "w"),
    ("pyarrow.parquet:read_table", 0, "source", "r"),
    ("pyarrow.parquet:write_table", 1, "where", "w"),
    ("xgboost.core:Booster.load_model", 1, "fname", "r"),
    ("xgboost.core:Booster.save_model", 1, "fname", "w"),
    ("lightgbm.basic:Booster.save_model", 1, "filename", "w"),
]
"""The functions that open a path without Python's `open`, with its position, its keyword, and the mode.

An empty mode is the next argument. This is plain data, because a job's programs may lack lakeshore.
"""
LISTS_RUNS: Final = (
    "mlflow.",
    "lightning.fabric.loggers.",
    "lightning.pytorch.loggers.",
    "lightning_fabric.loggers.",
    "pytorch_lightning.loggers.",
)
"""The modules that must see the runs of all jobs of a grid."""
_BUILT_IN: Final = {name: name for name in _LIBRARIES} | _OTHER_PACKAGES
_NO_FACTS: Final = Integration()


def package_of(name: object) -> str:
    """Return the top-level package in the name of a module, or in ``"module:Class"``."""
    return str(name).partition(":")[0].partition(".")[0]


@functools.cache
def packages() -> Collection[str]:
    """Return the packages that have an integration. Features are applied in this order."""
    return dict.fromkeys([*_BUILT_IN, *plugins()])


@functools.cache
def plugins() -> Mapping[str, list[str]]:
    """Return the modules that entry points name, by package."""
    found: dict[str, list[str]] = {}
    if any(map(_has_entry_points, sys.path)):
        from importlib import metadata

        with tolerating("find the integrations of other packages"):
            for entry in metadata.entry_points(group=ENTRY_POINTS):
                if not entry.name.isidentifier():
                    report_once(f"lakeshore ignores the entry point `{entry.name}`, which is no import name.")
                    continue
                found.setdefault(entry.name, []).append(entry.module)
    return found


def _has_entry_points(folder: str) -> bool:
    """Look for the group's name, since `importlib.metadata` would slow the start of every process."""
    with contextlib.suppress(OSError, TypeError, ValueError), os.scandir(folder or ".") as entries:
        files = (f"{each.path}/entry_points.txt" for each in entries if each.name.endswith("-info"))
        contents = (Path(file).read_bytes() for file in files if os.access(file, os.R_OK))
        return any(ENTRY_POINTS.encode() in content for content in contents)
    return False


def imported() -> list[str]:
    """Return the packages with an integration that this process has imported."""
    return list(filter(sys.modules.__contains__, packages()))


@functools.cache
def load(package: str, topic: str) -> None:
    """Import what a package's integrations have for a topic, which adds it to the features."""
    # Ours only fail for a passing reason, such as a lack of memory, and results would be wrong without them.
    own = _BUILT_IN.get(package)
    if own is not None and topic in _topics_of(own):
        importlib.import_module(f"lakeshore.integrations.{own}.{topic}")
    _load_plugins(package)


@functools.cache
def _topics_of(integration: str) -> set[str]:
    return own_code.submodules(f"lakeshore.integrations.{integration}")


@functools.cache
def _load_plugins(package: str) -> None:
    for name in plugins().get(package, ()):
        with tolerating(f"load the integration {name}"):
            importlib.import_module(name)


@functools.cache
def facts_of(package: str) -> Integration:
    """Return the facts about a package, which need not be imported. Without an integration, it has none."""
    if package not in _BUILT_IN:
        return _NO_FACTS
    module = importlib.import_module(f"lakeshore.integrations.{_BUILT_IN[package]}")
    return getattr(module, "INTEGRATION", _NO_FACTS)


def has_trait(module: object, trait: Trait) -> bool:
    """Return whether the module with this name belongs to a library with a trait."""
    return trait in facts_of(package_of(module)).traits


def classes_with(role: Role) -> tuple[type, ...]:
    """Return the classes of the imported libraries that have a role."""
    found = (_class_with(role, package) for package in imported())
    return tuple(kind for kind in found if kind is not None)


def has_role(kind: type, role: Role, *, exactly: bool = False) -> bool:
    """Return whether a class or one of its bases has a role. With `exactly`, the bases do not count."""
    bases = (kind,) if exactly else kind.__mro__[:-1]
    return any(base is _class_with(role, package_of(getattr(base, "__module__", ""))) for base in bases)


def _class_with(role: Role, package: str) -> type | None:
    classes = facts_of(package).classes
    if not classes or role not in classes:
        return None
    module, _, name = classes[role].partition(":")
    found = attributes_of(sys.modules.get(module)).get(name)
    return found if isinstance(found, type) else None
