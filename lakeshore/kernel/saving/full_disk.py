"""`FullDisk`: when a cell runs out of disk space, give up the older saves, and name those that remain."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from lakeshore.base.text import size
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.saving.history import HARMLESS_BYTES
from lakeshore.kernel.saving.store import Store
from lakeshore.planes.blobs import free_bytes
from lakeshore.shipping.removed import bytes_in
from lakeshore.tracking import accesses

_FULL_BYTES: Final = 16 << 20
"""A disk that a write has filled regains some space when other files are replaced."""
_NO_SPACE: Final = re.compile(
    rf"(?i){os.strerror(errno.ENOSPC)}|\[Errno {errno.ENOSPC}\]|disk (is )?full|not enough free space"
    r"|\d+ requested and \d+ written|failed writing file|unexpected pos \d"
)
"""Libraries wrap the error, or have only its text. The last four are the words of NumPy and PyTorch."""
_NO_QUOTA: Final = re.compile(rf"(?i){os.strerror(errno.EDQUOT)}|\[Errno {errno.EDQUOT}\]")


class FullDisk:
    """Looks at the disk of the saves before and after each cell. A program that fails raises no error."""

    def __init__(self, store: Store, note: Callable[[str], None]) -> None:
        self._store = store
        self._note = note
        self._free_bytes = 0  # before the cell

    def before_cell(self) -> None:
        """Make room before the cell's code can write."""
        with contextlib.suppress(OSError), accesses.unobserved():  # nothing may have been saved yet
            self._store.make_way_for_cell()
            self._free_bytes = free_bytes(self._store.folder)

    def after_cell(self, result: Any) -> None:
        """Handle IPython's event ``post_run_cell``."""
        error = getattr(result, "error_in_exec", None)
        with contextlib.suppress(OSError), accesses.unobserved():
            text = "".join(traceback.format_exception(error, limit=0)) if error else ""
            # A quota does not show in the free space. With plenty of that, another disk must be the full one.
            is_over_quota = _NO_QUOTA.search(text) and _is_on_disk_of(self._store.folder, error)
            lacks_space = _NO_SPACE.search(text) and self._store.history.is_short_of_space()
            has_filled_disk = free_bytes(self._store.folder) < min(_FULL_BYTES, self._free_bytes / 2)
            if is_over_quota or lacks_space or has_filled_disk:
                self._explain()

    def _explain(self) -> None:
        folder = KernelFolder(self._store.folder.parent)
        before = bytes_in(folder.saves_parent)
        self._store.give_up_history()
        after = bytes_in(folder.saves_parent)
        retry = ""
        if before > after + HARMLESS_BYTES:
            retry = f" Deleting the older saves has freed {size(before - after)}, so the cell may work now."
        self._note(
            f"the disk or the quota is used up, and the saves of this kernel take {size(after)} of it, in "
            f"{folder.saves_parent.resolve()}.{retry} To free that space, delete any incomplete file, and "
            "then `del` the large variables that you do not need. `lakeshore kernel list` shows the saves of "
            "all kernels, and `lakeshore kernel remove` deletes a kernel with its variables."
        )


def _is_on_disk_of(saves: Path, error: BaseException | None) -> bool:
    """Return whether a write has failed on the disk of the saves. Few such errors name their file."""
    file = getattr(error, "filename", None)
    folder = Path(file).parent if type(file) is str else Path()
    return folder.stat().st_dev == saves.stat().st_dev
