"""See https://docs.jax.dev/en/latest/gpu_memory_allocation.html for how JAX allocates GPU memory."""

from lakeshore.worker.children.gpu_use import SHARING_ADVICE

SHARING_ADVICE.add("jax", "restart it and first run `%env XLA_PYTHON_CLIENT_PREALLOCATE=false`")
