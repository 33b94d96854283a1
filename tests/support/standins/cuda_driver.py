"""A stand-in for the two ways in which `torch.cuda` counts GPUs, on a machine that has two.

As the comments in `torch.cuda.is_available` and `device_count` say, the first initializes the driver and
the second does not. The driver reads CUDA_VISIBLE_DEVICES once, and cannot be used in a process that is
forked after that.
"""

import os

import torch


def _install():
    started = {}

    def ask_nvml():
        return len({"0", "1"} & set(os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")))

    def ask_driver():
        if not started:
            started[os.getpid()] = ask_nvml()
        return started.get(os.getpid(), 0)

    torch.cuda._device_count_nvml = ask_nvml
    torch._C._cuda_getDeviceCount = ask_driver


_install()
