"""Recognize that a job has run out of GPU memory, and say who held that memory."""

import os
import re
from dataclasses import replace
from typing import Final

from lakeshore.base.gpus import has_opened_gpu
from lakeshore.base.text import size
from lakeshore.worker.children.gpu_use import advice_on_sharing
from lakeshore.worker.outcome import OUT_OF_GPU_MEMORY, Failed, message_of

# Classes do not tell. Most are `RuntimeError`, and the same ones report a lack of main memory.
_SIGNS: Final = re.compile(
    r"(?i:\b(CUDA|HIP|MPS|[GNX]PU)(\b|_|Error).{0,20}out.?of.?memory)|cudaErrorMemoryAllocation"
    r"|\b(CU|HIP)[A-Z_]+_(ALLOC|DEVICE_ALLOCATION)_FAILED"  # cuBLAS, cuDNN and the like
    r"|Out of memory while trying to allocate|Failed to allocate request for .+ on device"  # XLA
    r"|OOM when allocating tensor .+ by allocator GPU"  # TensorFlow
    r"|Out of memory allocating [\d,]+ bytes \(allocated so far"  # CuPy
)


def is_shortage(error: BaseException | None, depth: int = 10) -> bool:
    """Return whether an error, or one that it wraps, says that a GPU lacks memory."""
    if error is None or not depth:
        return False
    # A `NameError` or the like in an ``except`` block is a mistake of its own.
    may_wrap = isinstance(error, RuntimeError) or type(error).__module__ != "builtins"
    inner = [error.__cause__ or (error.__context__ if may_wrap else None)]
    inner += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return bool(_SIGNS.search(message_of(error))) or any(is_shortage(each, depth - 1) for each in inner)


def explained(failure: Failed, origin: object) -> Failed:
    """Return the failure with its own type and the figures. The job's process must still hold its memory."""
    from lakeshore.base.processes import tree  # these would delay the start of every job's process
    from lakeshore.metrics.nvidia import fullest_gpu
    from lakeshore.planes.workers import local_pid

    job = {os.getpid(), *(each.pid for each in tree.descendants(os.getpid()))}
    kernel = local_pid(str(origin.get("kernel"))) if isinstance(origin, dict) else None
    notebook = set() if kernel is None else {kernel} - job
    gpu = fullest_gpu(job)
    own, held = (0, 0) if gpu is None else (gpu.held_by(job), gpu.held_by(notebook))
    if gpu is None:
        text = "the job needs more memory than is free on its GPU"
    elif own or held:
        others = max(0, gpu.used_bytes - own - held)
        text = f"of the {size(gpu.total_bytes)} of GPU {gpu.number}, the job held {size(own)}, "
        text += f"the notebook {size(held)}, " if notebook else ""
        text += f"and other jobs and programs {size(others)}"
    else:
        text = (
            f"{size(gpu.used_bytes)} of the {size(gpu.total_bytes)} of GPU {gpu.number} were in use. "
            "The driver lists none of that under the job or its notebook, which is usual in a container"
        )
    text += ". Use smaller batches, or run fewer jobs and programs at once"
    if held or (not own and any(map(has_opened_gpu, notebook))):
        text += f". {advice_on_sharing()}"
    message = f"{text}.\nThe job raised {failure.type}: {failure.message}"
    return replace(failure, type=OUT_OF_GPU_MEMORY, message=message)
