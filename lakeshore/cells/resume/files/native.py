"""Patch the library functions that write a file or start a program without raising an audit event."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.patching import ImportHook, Patches
from lakeshore.tracking.accesses import EventListener

_Event = tuple[str, tuple[Any, ...]]
_OVERWRITE: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
_HDF5_FLAGS: Final = {"w": _OVERWRITE, "r": os.O_RDONLY, "r+": os.O_RDWR, "a": os.O_RDWR | os.O_CREAT}


def _opening(path: Any, flags: int) -> _Event:
    return "open", (os.fspath(path), None, flags)


def _torch_save(name_or_buffer: Any) -> _Event:
    return _opening(name_or_buffer, _OVERWRITE)


def _safetensors_save(tensor_dict: Any, filename: Any, *_: Any, **__: Any) -> _Event:
    return _opening(filename, _OVERWRITE)


def _hdf5_open(name: Any, mode: str, *_: Any, **__: Any) -> _Event:
    return _opening(name, _HDF5_FLAGS.get(mode, os.O_RDWR | os.O_CREAT | os.O_EXCL))


def _spawn(child: Any, command: str, args: Any = (), *_: Any, **__: Any) -> _Event:
    return "os.system", ([command, *args],)


class _Site(NamedTuple):
    """A function, and a function with the same parameters that returns the equivalent audit event.

    They are inner functions, because the cell may already have imported the public ones by name.
    """

    name: str
    describe: Callable[..., _Event]
    class_name: str | None = None


_SITES: Final = {
    "torch.serialization": _Site("_open_zipfile_writer", _torch_save),
    "safetensors.torch": _Site("serialize_file", _safetensors_save),
    "safetensors.numpy": _Site("serialize_file", _safetensors_save),
    "h5py._hl.files": _Site("make_fid", _hdf5_open),
    "pexpect.pty_spawn": _Site("_spawn", _spawn, class_name="spawn"),  # IPython's `!command`
}


@contextlib.contextmanager
def reporting(listener: EventListener) -> Iterator[None]:
    """Give `listener` an audit event before each call of these functions in the block."""
    patches = Patches()

    def patch(site: _Site, module: ModuleType) -> None:
        owner = module if site.class_name is None else getattr(module, site.class_name)
        patches.add(lambda: owner, site.name, functools.partial(_announcing, site, listener))

    hook = ImportHook({module: functools.partial(patch, site) for module, site in _SITES.items()})
    hook.start()
    try:
        yield
    finally:
        hook.stop()
        patches.restore()


def _announcing(site: _Site, listener: EventListener, original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        with contextlib.suppress(Exception):  # it is given a buffer, or reports an invalid argument itself
            listener(*site.describe(*args, **kwargs))
        return original(*args, **kwargs)

    return replacement
