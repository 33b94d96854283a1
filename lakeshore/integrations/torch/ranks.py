"""`torch.distributed` in the ranks of a job."""

from __future__ import annotations

import contextlib
import operator
import socket
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from lakeshore.base.patching import Patches
from lakeshore.integrations.torch.devices import backends
from lakeshore.worker.ranks import member
from lakeshore.worker.ranks.environment import ADDRESS


def patch_store(patches: Patches, rendezvous: ModuleType) -> None:
    """Make rank 0 listen on loopback alone. Given only an address, `TCPStore` listens on all interfaces.

    See ``master_listen_fd`` in https://docs.pytorch.org/docs/stable/distributed.html#torch.distributed.TCPStore
    """

    def on_loopback(original: Callable[..., Any]) -> Callable[..., Any]:
        def store(*args: Any, **options: Any) -> Any:
            if options.get("is_master") and options.get("host_name") in (ADDRESS, "localhost"):
                # If the port is taken, PyTorch shares its earlier server, or else reports the error.
                with contextlib.suppress(OSError):
                    listener = socket.create_server((ADDRESS, options["port"]))
                    options["master_listen_fd"] = listener.detach()
            return original(*args, **options)

        return store

    if member.own_rank == 0:
        patches.add(lambda: rendezvous, "TCPStore", on_loopback)


def patch_loading(patches: Patches, serialization: ModuleType) -> None:
    """Load rank 0's checkpoint onto each rank's own GPU. Otherwise all ranks would fill the first GPU."""

    def on_own_gpu(original: Callable[..., Any]) -> Callable[..., Any]:
        return lambda storage, location: original(storage, backends.of_rank(location))

    if member.own_rank:
        patches.add(lambda: serialization, "default_restore_location", on_own_gpu)


def _disconnect() -> None:
    distributed = sys.modules["torch.distributed"]
    if distributed.is_available() and distributed.is_initialized():
        distributed.destroy_process_group()


def _store_models_unwrapped() -> None:
    """Let a result hold the model instead of its DDP wrapper, which only loads within a process group."""
    wrapper = sys.modules["torch.nn.parallel"].DistributedDataParallel
    wrapper.__reduce_ex__ = lambda self, protocol: (operator.getitem, ((self.module,), 0))


member.FINISHES.add("torch.nn.parallel", _store_models_unwrapped)
member.DISCONNECTS.add("torch.distributed", _disconnect)
member.PATCHES.add("torch.distributed.rendezvous", patch_store)
member.PATCHES.add("torch.serialization", patch_loading)
