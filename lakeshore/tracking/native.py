"""Patch the functions that open a file, or start or await a program, without raising an audit event."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.integrations.imports import patched
from lakeshore.patching import Patches
from lakeshore.tracking import accesses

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


def _before(describe: Callable[..., _Event], original: Any) -> Any:
    """Wrap a function. `describe` has the same parameters, and returns the equivalent audit event."""

    @functools.wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        with contextlib.suppress(Exception):  # it is given a buffer, or reports an invalid argument itself
            accesses.audit(*describe(*args, **kwargs))
        return original(*args, **kwargs)

    return replacement


def _after_exit(original: Any) -> Any:
    """Wrap a method that returns False or None once its program has ended."""

    @functools.wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        is_running = original(*args, **kwargs)
        if not is_running:
            accesses.audit(accesses.COMMAND_ENDED, ())
        return is_running

    return replacement


class _Site(NamedTuple):
    """A function to wrap. It is an inner one, since the cell may have imported the public one by name."""

    name: str
    wrap: Callable[[Any], Any]
    class_name: str | None = None


_SITES: Final = {
    "torch.serialization": [_Site("_open_zipfile_writer", functools.partial(_before, _torch_save))],
    "safetensors.torch": [_Site("serialize_file", functools.partial(_before, _safetensors_save))],
    "safetensors.numpy": [_Site("serialize_file", functools.partial(_before, _safetensors_save))],
    "h5py._hl.files": [_Site("make_fid", functools.partial(_before, _hdf5_open))],
    "pexpect.pty_spawn": [  # IPython's `!command`
        _Site("_spawn", functools.partial(_before, _spawn), class_name="spawn"),
        _Site("isalive", _after_exit, class_name="spawn"),
    ],
    "subprocess": [_Site("_handle_exitstatus", _after_exit, class_name="Popen")],
}


@contextlib.contextmanager
def reporting() -> Iterator[None]:
    """Report each call of these functions in the block as if it had raised an audit event."""

    def patch(site: _Site, patches: Patches, module: ModuleType) -> None:
        owner = module if site.class_name is None else getattr(module, site.class_name)
        patches.add(lambda: owner, site.name, site.wrap)

    with patched(*({name: functools.partial(patch, site)} for name in _SITES for site in _SITES[name])):
        yield
