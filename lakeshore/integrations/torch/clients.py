"""Pickle PyTorch's `SummaryWriter` without its thread and its file.

A writer that has been closed opens a new event file when it is next used, so that is how it is rebuilt. See
``_get_file_writer`` in https://github.com/pytorch/pytorch/blob/main/torch/utils/tensorboard/writer.py

TensorBoard appends to its event file through `open`, so a resumed job removes the steps of the lost part like
any other appended data. ``purge_step`` would not do that, as it assumes that all curves count the same steps.
"""

from __future__ import annotations

from typing import Any

from lakeshore.cells.clients.kinds import CLIENTS, Client, as_unused
from lakeshore.cells.pickling.reductions import Reduction


def _reduce(writer: Any, _: object) -> Reduction:
    writer.flush()
    return as_unused(writer, file_writer=None, all_writers=None)


def _end_file(writer: Any) -> None:
    """Let later events go to a new file, since TensorBoard stops reading one once there is a newer one."""
    writer.close()


CLIENTS.add("torch.utils.tensorboard.writer:SummaryWriter", Client(_reduce, settle=_end_file))
