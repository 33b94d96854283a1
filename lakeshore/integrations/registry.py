"""Find the integration of a package, load it on first use, and answer questions about its library."""

from __future__ import annotations

import contextlib
import functools
import importlib
import importlib.util
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from lakeshore.integrations.base import Integration, Role, Trait
from lakeshore.integrations.libraries import attributes_of
from lakeshore.patching import tolerating

ENTRY_POINTS: Final = "lakeshore.integrations"
"""The group of entry points. The name of each is a package, and its value the module of the integration."""

_LIBRARIES: Final = (
    "numpy", "pandas", "matplotlib", "torch", "jax", "keras", "polars", "sklearn", "sympy", "mpmath",
    "accelerate", "clearml", "cupy", "cv2", "datasets", "duckdb", "flax", "h5py", "huggingface_hub",
    "lightgbm", "lightning", "mlflow", "nltk", "numba", "plotly", "pyarrow", "rich", "safetensors", "scipy",
    "seaborn", "tensorflow", "threadpoolctl", "torchinfo", "torchvision", "tqdm", "transformers", "wandb",
    "xarray", "xgboost", "comet_ml",
)  # fmt: skip
_OTHER_PACKAGES: Final = {
    "PIL": "pillow",
    "_duckdb": "duckdb",
    "jaxlib": "jax",
    "lightning_fabric": "lightning",
    "matplotlib_inline": "matplotlib",
    "mpl_toolkits": "matplotlib",
    "pylab": "matplotlib",
    "pytorch_lightning": "lightning",
}
_BUILT_IN: Final = {name: name for name in _LIBRARIES} | _OTHER_PACKAGES
_NO_FACTS: Final = Integration()


def package_of(name: object) -> str:
    """Return the top-level package in the name of a module, or in ``"module:Class"``."""
    return str(name).partition(":")[0].partition(".")[0]


@functools.cache
def packages() -> Mapping[str, list[str]]:
    """Return the modules that integrate each package. Features are applied in this order."""
    found = {package: [f"lakeshore.integrations.{name}"] for package, name in _BUILT_IN.items()}
    if any(map(_has_entry_points, sys.path)):
        from importlib import metadata

        with tolerating("find the integrations of other packages"):
            for entry in metadata.entry_points(group=ENTRY_POINTS):
                found.setdefault(entry.name, []).append(entry.module)
    return found


def _has_entry_points(folder: str) -> bool:
    """Look for the group's name, since `importlib.metadata` would slow the start of every process."""
    try:
        installed = list(Path(folder).glob("*-info"))
    except (OSError, TypeError, ValueError):
        return False
    for info in installed:
        with contextlib.suppress(OSError):
            if ENTRY_POINTS.encode() in (info / "entry_points.txt").read_bytes():
                return True
    return False


def imported() -> list[str]:
    """Return the packages with an integration that this process has imported."""
    return [package for package in packages() if package in sys.modules]


@functools.cache
def load(package: str, topic: str) -> None:
    """Import what a package's integrations have for a topic, which adds it to the features."""
    for name in packages().get(package, ()):
        with tolerating(f"load the integration {name}"):
            is_package = hasattr(importlib.import_module(name), "__path__")
            if is_package and importlib.util.find_spec(f"{name}.{topic}"):
                importlib.import_module(f"{name}.{topic}")


@functools.cache
def facts_of(package: str) -> Integration:
    """Return the facts about a package, which need not be imported. Without an integration, it has none."""
    for name in packages().get(package, ()):
        with tolerating(f"load the integration {name}"):
            return getattr(importlib.import_module(name), "INTEGRATION", _NO_FACTS)
    return _NO_FACTS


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
