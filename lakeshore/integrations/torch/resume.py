"""What snapshots need to know about PyTorch."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.resume.aspects import LIBRARY_ASPECTS, Rebuild
from lakeshore.cells.resume.entries.features import WRAPPERS, Wrappers
from lakeshore.cells.resume.features import CLASSES, MODES, PATCHES, REDUCERS, SUPPORT, Mode, Support, Usage
from lakeshore.cells.resume.process.trackers import TRACKERS, Connection
from lakeshore.integrations.torch.snapshots import graphs, loaders, modes

_MODULES: Final = "torch.nn.modules.module"
_NEEDS_HOOKS: Final = Needs("save the global hooks of modules", [f"{_MODULES}:_global_forward_hooks"])
_NEEDS_KERNELS: Final = Needs("save the choice of attention kernels", ["torch._C:_get_math_sdp_enabled"])


def _global_hooks() -> Iterator[tuple[str, str]]:
    """Yield the tables of the hooks that apply to all modules."""
    for name, hooks in list(vars(sys.modules[_MODULES]).items()):
        if name.startswith("_global_") and isinstance(hooks, dict) and hooks:
            yield _MODULES, name


LIBRARY_ASPECTS.add("torch", loaders.Iterators)
PATCHES.add(loaders.MODULE, loaders.patch, loaders.NEEDS)
REDUCERS.add(f"{loaders.MODULE}:_SingleProcessDataLoaderIter", loaders.reduce_without_workers)
REDUCERS.add(loaders.WITH_WORKERS, loaders.reduce_with_workers)

MODES.add(modes.MODULE, Mode("autograd", modes.read, modes.write))
PATCHES.add(modes.MODULE, modes.patch)
REDUCERS.add("torch:inference_mode", lambda manager: Rebuild(type(manager), (manager.mode,)))
SUPPORT.add("torch", Support(managers=["sdpa_kernel"]), _NEEDS_KERNELS)
for _name in ("autocast", "enable_grad", "inference_mode", "no_grad", "set_grad_enabled"):
    CLASSES.add(f"torch:{_name}", Usage.MANAGER)
WRAPPERS.add("torch", Wrappers(compilers=("torch._dynamo",)))

LIBRARY_ASPECTS.add("torch", graphs.Graphs)
CLASSES.add("torch:Generator", Usage.RANDOM)
SUPPORT.add("torch", Support(managers=["fork_rng"], has_graph=graphs.has_graph))
SUPPORT.add(_MODULES, Support(changed_globals=_global_hooks), _NEEDS_HOOKS)

TRACKERS.add("torch.distributed", Connection("torch.distributed", lambda module: module.is_initialized()))
