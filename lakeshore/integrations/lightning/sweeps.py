"""Give each job of a sweep another ``version_N``, although it does not see those of the other jobs."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from lakeshore.base.patching import Patches
from lakeshore.shipping.own_folders.paths import SWEEP_PATCHES, project_path
from lakeshore.tracking.accesses import unobserved
from lakeshore.worker.patches.wrappers import around


def _reserve_version(original: Callable[[Any], int], logger: Any) -> int:
    version = original(logger)
    while "://" not in logger._root_dir:
        folder = Path(project_path(logger._root_dir), logger.name, f"version_{version}")
        with unobserved(), contextlib.suppress(FileExistsError):
            folder.mkdir(parents=True)
            break
        version += 1
    return version


def _patch(name: str, patches: Patches, module: ModuleType) -> None:
    patches.add(lambda: getattr(module, name), "_get_next_version", around(_reserve_version))


for _package in ("lightning.fabric", "lightning_fabric"):
    SWEEP_PATCHES.add(f"{_package}.loggers.csv_logs", functools.partial(_patch, "CSVLogger"))
for _package in ("lightning.fabric", "lightning_fabric", "lightning.pytorch", "pytorch_lightning"):
    SWEEP_PATCHES.add(f"{_package}.loggers.tensorboard", functools.partial(_patch, "TensorBoardLogger"))
