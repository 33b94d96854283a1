"""Keep the existing files as they are while the top level of one of the user's modules runs again.

The first import has already done its deletions and writes, and the files may since have got the results of
other jobs. A repeated import therefore changes only what it has created itself, and skips the rest.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore.base.patching import Wrapper, replaced
from lakeshore.tracking import native
from lakeshore.tracking.accesses import absolute, is_users_file

_IN_SHELL: Final = 'rm() { :; }; mkdir() { command mkdir -p "$@"; }; ' if os.name == "posix" else ""
_thread: Final = threading.local()


class _Import:
    """What one import does to files. Each public method takes the original function and its arguments."""

    def __init__(self, ending: contextlib.ExitStack) -> None:
        self._ending = ending
        self._created: set[Path] = set()
        self._diverted: list[tuple[Any, str]] = []
        self._opened: dict[int | None, str] = {}

    def _path(self, given: Any, keywords: dict[str, Any]) -> str:
        """Return the full path. `rmtree` names the files within a directory by that one's descriptor."""
        return absolute(Path(self._opened.get(keywords.get("dir_fd"), ""), os.fsdecode(given)))

    def _is_kept(self, given: Any) -> bool:
        if isinstance(given, int):
            return False
        path = Path(absolute(given))
        return is_users_file(str(path)) and self._created.isdisjoint([path, *path.parents])

    def _is_taken(self, given: Any) -> bool:
        """Return whether a path that is about to be written `_is_kept` and exists."""
        if self._is_kept(given) and not os.path.lexists(given):
            self._created.add(Path(absolute(given)))
        return self._is_kept(given)

    def open(self, original: Any, file: Any, mode: str = "r", *args: Any, **keywords: Any) -> Any:
        is_writing = "w" in mode or "x" in mode or ("a" in mode and "+" not in mode)
        if not (is_writing and self._is_taken(file) and Path(os.fsdecode(file)).is_file()):
            return original(file, mode, *args, **keywords)
        with tempfile.TemporaryFile() as scratch:
            opened = original(file, mode, *args, **keywords | {"opener": lambda *_: os.dup(scratch.fileno())})
        self._diverted.append((weakref.ref(opened), absolute(file)))
        return opened

    def overwrite(self, open_natively: Callable[[Any], Any], path: Any) -> Any:
        if not self._is_taken(path):
            return open_natively(path)
        with replaced(_thread, running=None):
            scratch = self._ending.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        other = Path(scratch, "file")
        opened = open_natively(bytes(other) if type(path) is bytes else str(other))
        self._ending.callback(_check_closed, opened, path)
        return opened

    def open_descriptor(self, original: Any, path: Any, flags: int, *args: Any, **keywords: Any) -> Any:
        full = self._path(path, keywords)
        is_taken = flags & (os.O_CREAT | os.O_TRUNC) and self._is_taken(full)
        descriptor = original(path, flags & ~os.O_TRUNC if is_taken else flags, *args, **keywords)
        self._opened[descriptor] = full
        return descriptor

    def mkdir(self, original: Any, path: Any, *args: Any, **keywords: Any) -> Any:
        return None if self._is_taken(path) else original(path, *args, **keywords)

    def link(self, original: Any, src: Any, dst: Any, *args: Any, **keywords: Any) -> Any:
        return None if self._is_taken(dst) else original(src, dst, *args, **keywords)

    def remove(self, original: Any, path: Any, *args: Any, **keywords: Any) -> Any:
        is_kept = not isinstance(path, int) and self._is_kept(self._path(path, keywords))
        return None if is_kept else original(path, *args, **keywords)

    def rename(self, original: Any, src: Any, dst: Any, **keywords: Any) -> None:
        if self._is_kept(src):
            return
        if not self._is_taken(dst):
            original(src, dst, **keywords)
        elif Path(os.fsdecode(src)).is_file():  # the temporary file of an atomic write
            Path(os.fsdecode(src)).unlink()

    def command(self, original: Any, args: Any, *others: Any, **keywords: Any) -> Any:
        if isinstance(args, str) and keywords.get("shell", original.__name__ == "system"):
            args = _IN_SHELL + args
        elif isinstance(args, (list, tuple)) and list(args[:1]) == ["rm"]:
            args = ["true"]
        return original(args, *others, **keywords)

    def finish(self) -> None:
        """Let the files that are still open, such as logs, append to the real ones from now on."""
        for reference, path in self._diverted:
            if (opened := reference()) is not None and not opened.closed:
                opened.flush()
                with Path(path).open("a+b" if opened.readable() else "ab") as real:
                    os.dup2(real.fileno(), opened.fileno(), inheritable=False)


def _check_closed(opened: Any, path: Any) -> None:
    """Compiled code hides its descriptor, so what a job writes to such a file later would be lost."""
    if getattr(opened, "valid", False):  # as HDF5 calls it
        raise FileExistsError(f"the import would replace {os.fsdecode(path)}, and keep it open")


_GUARDS: Final[dict[str, dict[str, Callable[..., Any]]]] = {
    "builtins": {"open": _Import.open},
    "io": {"open": _Import.open},
    "bz2": {"_builtin_open": _Import.open},  # these two have their own name for `open`
    "tarfile": {"bltn_open": _Import.open},
    "os": {
        "open": _Import.open_descriptor,
        "mkdir": _Import.mkdir,
        "system": _Import.command,
        **dict.fromkeys(("link", "symlink"), _Import.link),
        **dict.fromkeys(("remove", "unlink", "rmdir", "truncate"), _Import.remove),
        **dict.fromkeys(("rename", "replace"), _Import.rename),
    },
    "shutil": {"rmtree": _Import.remove},
    "subprocess": dict.fromkeys(("call", "run"), _Import.command),
}


class _Guarded(Wrapper):
    """A module may keep this function, so outside of a repeated import it only calls the original."""

    def __init__(self, module: str, name: str) -> None:
        super().__init__(getattr(sys.modules[module], name), f"{module}:{name}")
        self._guard = _GUARDS[module][name]

    def __call__(self, *args: Any, **keywords: Any) -> Any:
        running = getattr(_thread, "running", None)
        if running is None:
            return self.__wrapped__(*args, **keywords)
        return self._guard(running, self.__wrapped__, *args, **keywords)


@contextlib.contextmanager
def keeping_files() -> Iterator[None]:
    """Guard this thread in the block. An audit hook could only raise errors, and would stay for good."""
    with contextlib.ExitStack() as stack:
        running = _Import(stack.enter_context(contextlib.ExitStack()))  # it ends after the guards
        stack.callback(running.finish)
        stack.enter_context(native.reporting())
        stack.enter_context(replaced(native.of_thread, overwrite=running.overwrite))
        stack.enter_context(replaced(_thread, running=running))
        for module in _GUARDS.keys() & sys.modules.keys():
            guarded = {name: _Guarded(module, name) for name in _GUARDS[module]}
            stack.enter_context(replaced(sys.modules[module], **guarded))
        yield
