"""One request to a control plane brings the frames of many journals, which wait here for their readers."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field


@dataclass(slots=True)
class FrameBuffer:
    """The received frames of a journal that follow the seq `cursor`."""

    cursor: int = -1
    frames: deque[tuple[int, bytes]] = field(default_factory=deque)
    size_bytes: int = 0
    is_finished: bool = False

    @property
    def position(self) -> tuple[int, bool]:
        """The last seq and whether the journal had ended, from which `RemotePlane.look` continues."""
        return self.frames[-1][0] if self.frames else self.cursor, self.is_finished

    def add(self, frames: list[tuple[int, bytes]], is_finished: bool) -> None:
        """Append the frames of a response."""
        self.frames += frames
        self.size_bytes += sum(len(frame) for _, frame in frames)
        self.is_finished = is_finished

    def pop(self) -> tuple[int, bytes]:
        """Remove and return the oldest frame with its seq."""
        self.cursor, frame = self.frames[0]  # first, so that an interrupt cannot lose the frame
        self.size_bytes -= len(frame)
        return self.frames.popleft()
