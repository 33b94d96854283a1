"""Which errors count as a lack of GPU memory. The messages are those of the libraries."""

import pytest

from lakeshore import thunk
from lakeshore.errors import InvocationFailed
from lakeshore.worker.running.gpu_memory import is_shortage

CUDA = "CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total capacity of 79.15 GiB"


@pytest.mark.parametrize(
    "message",
    [
        CUDA,
        f"Caught OutOfMemoryError in replica 0 on device 0.\nOriginal Traceback:\n{CUDA}",
        "HIP out of memory. Tried to allocate 2.00 GiB",
        "MPS backend out of memory (MPS allocated: 17.94 GB)",
        "CUDA error: out of memory\nCUDA kernel errors might be asynchronously reported",
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
        "ncclUnhandledCudaError: Call to CUDA function failed.\nLast error:\nCuda failure 2 'out of memory'",
        "Triton Error [CUDA]: out of memory",
        "RESOURCE_EXHAUSTED: Out of memory while trying to allocate 17179869184 bytes.",
        "Unable to initialize backend 'cuda': INTERNAL: CUDA_ERROR_OUT_OF_MEMORY: out of memory",
        "OOM when allocating tensor with shape[9] and type float on /device:GPU:0 by allocator GPU_0_bfc",
        "Out of memory allocating 8,000,000,000 bytes (allocated so far: 0 bytes).",
        "std::bad_alloc: cudaErrorMemoryAllocation: out of memory",
    ],
)
def test_a_lack_of_gpu_memory(message):
    assert is_shortage(RuntimeError(message))


@pytest.mark.parametrize(
    "message",
    [
        "RESOURCE_EXHAUSTED: Out of memory allocating 4398046511104 bytes.",  # JAX on the CPU
        "DefaultCPUAllocator: can't allocate memory: you tried to allocate 4398046511104 bytes.",
        "OOM when allocating tensor with shape[9] and type float on /device:CPU:0 by allocator cpu",
        "java.lang.OutOfMemoryError: Java heap space",
        "CUDA error: device-side assert triggered",
    ],
)
def test_other_errors(message):
    assert not is_shortage(RuntimeError(message))


def test_a_wrapped_error_counts_but_a_mistake_in_its_handler_does_not():
    def after(error, **links):
        for name, other in links.items():
            setattr(error, name, other)
        return error

    shortage = RuntimeError(CUDA)
    assert is_shortage(after(ValueError("cannot load"), __cause__=shortage))
    assert is_shortage(after(RuntimeError("no batch size fits"), __context__=shortage))
    assert is_shortage(ExceptionGroup("tasks", [KeyError(), shortage]))
    assert not is_shortage(after(NameError("smaller"), __context__=shortage))
    endless = RuntimeError()
    assert not is_shortage(after(endless, __cause__=endless))


def train():
    raise RuntimeError(CUDA)


def test_without_a_driver_the_error_has_no_figures(q, monkeypatch):
    monkeypatch.setattr("lakeshore.metrics.nvidia._library", lambda: None)
    job = q.submit(thunk(train).with_options(retries=0))
    with q.worker(), pytest.raises(InvocationFailed) as raised:
        q.result(job)
    assert raised.value.type == "OutOfGpuMemory"
    assert raised.value.message.startswith("the job needs more memory than is free on its GPU")
    assert raised.value.message.endswith(f"RuntimeError: {CUDA}") and "in train" in raised.value.traceback
