"""A stand-in for the memory of one GPU, which all processes share, and for the driver's report of it.

As with CUDA, a process's first allocation opens a device file and takes memory for a context, and only its
exit frees that. The directory STANDIN_GPU has a file for each process, with its GiB. While it has the file
``container``, the driver reports the process ids of another namespace.
"""

import os
import pathlib
import types

import psutil

from lakeshore.base.gpus import devices
from lakeshore.metrics import nvidia

TOTAL = 80


class OutOfMemoryError(RuntimeError):
    pass


def _folder():
    return pathlib.Path(os.environ["STANDIN_GPU"])


def _held():
    pids = [int(file.name) for file in _folder().glob("[0-9]*")]
    living = [pid for pid in pids if psutil.pid_exists(pid) and psutil.Process(pid).status() != "zombie"]
    return {pid: int((_folder() / str(pid)).read_text()) for pid in living}


def allocate(gib):
    """Take memory, or give some back if `gib` is negative."""
    file = _folder() / str(os.getpid())
    if os.getpid() not in _held():
        os.open(_folder() / "device", os.O_CREAT | os.O_RDONLY)
        if sum(_held().values()) == TOTAL:
            raise RuntimeError("CUDA error: out of memory")
        file.write_text("1")
    if sum(_held().values()) + gib > TOTAL:
        raise OutOfMemoryError(f"CUDA out of memory. Tried to allocate {gib:.2f} GiB")
    file.write_text(str(int(file.read_text()) + gib))


def _install():
    def processes(_):
        offset = 10**8 * (_folder() / "container").exists()
        return [types.SimpleNamespace(pid=p + offset, usedGpuMemory=n << 30) for p, n in _held().items()]

    def memory(_):
        return types.SimpleNamespace(used=sum(_held().values()) << 30, total=TOTAL << 30)

    driver = types.SimpleNamespace(
        NVMLError=OSError,
        nvmlDeviceGetCount=lambda: 1,
        nvmlDeviceGetHandleByIndex=int,
        nvmlDeviceGetComputeRunningProcesses=processes,
        nvmlDeviceGetMemoryInfo=memory,
        nvmlDeviceGetUtilizationRates=lambda _: types.SimpleNamespace(gpu=0),
    )
    nvidia._library = lambda: driver
    devices._RUNTIME_FILES += (str(_folder() / "device"),)


_install()
