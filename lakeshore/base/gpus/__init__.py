"""The GPUs of a machine: which ones exist, how busy they are, and which ones a worker was assigned."""

from lakeshore.base.gpus.assignment import Assignment, with_assignment
from lakeshore.base.gpus.devices import gpu_environments, gpu_names, has_opened_gpu, visible_gpus

__all__ = ["Assignment", "gpu_environments", "gpu_names", "has_opened_gpu", "visible_gpus", "with_assignment"]
