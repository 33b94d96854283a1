"""The `hooks` for the frames of a job's error. A process started before an upgrade lacks new ones."""

from __future__ import annotations

from collections.abc import Callable

from lakeshore.base.hooks import _lazy

packed_frames: Callable[[BaseException], bytes | None] = _lazy("cells.frames", "packed_frames")
