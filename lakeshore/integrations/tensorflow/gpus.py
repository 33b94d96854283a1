"""TensorFlow takes nearly all memory of each GPU, unless it is told to take only what it needs."""

from lakeshore.worker.children.gpu_use import SHARING_ADVICE

SHARING_ADVICE.add("tensorflow", "restart it and first run `%env TF_FORCE_GPU_ALLOW_GROWTH=true`")
