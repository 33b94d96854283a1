"""Let the jobs of a sweep log to the project's own store, in which MLflow records absolute paths."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

from lakeshore.base.patching import Patches
from lakeshore.shipping.own_folders.paths import SWEEP_PATCHES, project_path
from lakeshore.tracking import accesses
from lakeshore.worker.patches.wrappers import around

_LOCAL: Final = re.compile(r"(sqlite:///|file://|file:|)([^:]+)")


def _in_project(uri: Any) -> Any:
    match = _LOCAL.fullmatch(uri) if isinstance(uri, str) and not uri.startswith("databricks") else None
    return uri if match is None else match[1] + project_path(match[2])


def _store_of_project(
    original: Callable[..., Any], registry: Any, uri: str, other: str | None, *more: Any, **options: Any
) -> Any:
    if uri.startswith("sqlite:///"):
        other = other or "mlruns"  # the default place of the artifacts
        # The store may still have the connection of an earlier job.
        accesses.audit("sqlite3.connect", (_in_project(uri).removeprefix("sqlite:///"),))
    return original(registry, *map(_in_project, (uri, other, *more)), **options)


def _patch(name: str, patches: Patches, module: ModuleType) -> None:
    patches.add(lambda: getattr(module, name), "_get_store_with_resolved_uri", around(_store_of_project))


SWEEP_PATCHES.add(
    "mlflow.tracking._tracking_service.registry", functools.partial(_patch, "TrackingStoreRegistry")
)
SWEEP_PATCHES.add(
    "mlflow.tracking._model_registry.registry", functools.partial(_patch, "ModelRegistryStoreRegistry")
)
