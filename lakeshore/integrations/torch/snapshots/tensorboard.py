"""Rebuild PyTorch's `SummaryWriter`, which has a thread.

A writer that has been closed opens a new event file when it is next used, so that is how it is rebuilt. See
``_get_file_writer`` in https://github.com/pytorch/pytorch/blob/main/torch/utils/tensorboard/writer.py

TensorBoard appends to its event file through `open`, so the steps of the lost part are removed like any other
appended data. ``purge_step`` would not do that, as it assumes that all curves count the same steps.
"""

from __future__ import annotations

from typing import Any

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.integrations.stored_names import stored_as


def reduce(obj: Any) -> Rebuild:
    """Flush a writer and return how to rebuild it."""
    obj.flush()
    attributes = vars(obj) | {"file_writer": None, "all_writers": None}
    return Rebuild(_writer, (type(obj), attributes))


@stored_as("cells.resume.files.tensorboard")
def _writer(kind: type, attributes: dict[str, Any]) -> Any:
    writer: Any = object.__new__(kind)
    vars(writer).update(attributes)
    return writer
