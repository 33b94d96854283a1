"""Send the extension modules that a notebook has compiled, which no other process can import by name."""

from __future__ import annotations

import functools
import importlib.util
import operator
import sys
from collections.abc import Callable
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lakeshore.analysis.modules import location_of, namespace_of
from lakeshore.base import posix
from lakeshore.base.integrations.features import Feature
from lakeshore.base.locks import RLock
from lakeshore.errors import TransportError

if TYPE_CHECKING:
    from tempfile import TemporaryDirectory

FUNCTION_TYPES: Final = ("builtin_function_or_method", "cython_function_or_method", "fused_cython_function")
"""The names of the classes of compiled functions. Each version of a compiler has classes of its own."""


class Build(NamedTuple):
    """A compiled module, with the file in which its compiler has left it.

    Attributes
    ----------
    hidden : tuple of str
        Its variables that may change, but that Python cannot read.
    """

    name: str
    file: str
    binary: bytes
    hidden: tuple[str, ...]


BUILDERS: Final = Feature[Callable[[str, Path], Build | None]]("functions")
"""Each takes the name and the file of an extension module, and returns its build if it recognizes them."""

_builds: Final[dict[str, Build | None]] = {}  # by the loaded file
_loading: Final = RLock()


def build_of(name: object) -> Build | None:
    """Return the build of a loaded module, or None unless a notebook has compiled the module."""
    if type(name) is not str or "." in name:
        return None
    file = namespace_of(sys.modules.get(name)).get("__file__")
    if type(file) is not str or not file.endswith((".so", ".pyd")):
        return None
    if file not in _builds:
        found = (recognize(name, Path(file)) for recognize in BUILDERS.active())
        _builds[file] = next(filter(None, found), None)
    return _builds[file]


def changed_globals(build: Build) -> list[str]:
    """Return the Python variables of a module that are known to differ from those of a new import."""
    from lakeshore.functions.project.module_origins import recorded_origins  # it would delay a child's start

    origin = recorded_origins().get(build.name)
    if origin is None:
        return []
    return [place.path for place in origin.places() if "." not in place.path and origin.is_changed(place)]


def reduce_member(build: Build, member: Any) -> tuple[Any, ...] | None:
    """Reduce a function or a class of a module. Return None if its name does not find it."""
    try:
        found = member_of(build, member.__qualname__)
    except AttributeError:
        return None
    # Identity would be too strict, since running the cell again may load a second copy of the module.
    is_bound = getattr(member, "__self__", None) is not None and "." in member.__qualname__
    if is_bound or type(found) is not type(member):
        return None
    return member_of, (build, member.__qualname__)


def member_of(build: Build, path: str) -> Any:
    """Return a function or a class of a module."""
    return operator.attrgetter(path)(load(build))


def load(build: Build) -> ModuleType:
    """Return the module of a build, and load it unless this process has done so."""
    with _loading:
        if build.name not in sys.modules:
            _import(build)
        module = sys.modules[build.name]
    loaded = _builds.get(location_of(module).file or "")
    if loaded is not None and loaded.binary != build.binary:
        raise TransportError(
            f"this process has loaded another build of the compiled module {build.name}. Restart the "
            "worker, or compile the module under another name"
        )
    return module


def _import(build: Build) -> None:
    suffix = EXTENSION_SUFFIXES[0]
    if not build.file.endswith(suffix):
        raise TransportError(
            f"the notebook has compiled this code for another Python or platform than {suffix[1:]}. Compile "
            "it in this process, or install it as a package"
        )
    # With the original file, running the cell again gives the same module, and thus the same classes.
    file = Path(build.file)
    if posix.read_file(file) != build.binary:
        file = Path(_folder().name, build.name + suffix)
        file.unlink(missing_ok=True)  # overwriting a library that was loaded before would crash the process
        file.write_bytes(build.binary)
    spec = importlib.util.spec_from_file_location(build.name, file)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    sys.modules[build.name] = module
    _builds[str(file)] = build


@functools.cache
def _folder() -> TemporaryDirectory[str]:
    import tempfile  # as above

    return tempfile.TemporaryDirectory(prefix="lakeshore-built-")
