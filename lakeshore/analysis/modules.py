"""Decides whose a module is.

Three questions have different answers:

===================================  ==============  =========  =================
Module                               `is_installed`  `is_own`   `is_fixed_module`
===================================  ==============  =========  =================
Standard library, lakeshore          yes             no         yes
Package in ``site-packages``         yes             no         yes
Editable package                     yes             yes        no
The same, but large or compiled      yes             no         no
File that a package loads by path    no              no         yes
File of the user's                   no              yes        no
``__main__``, module without a file  no              no         no
===================================  ==============  =========  =================

`is_installed` says that a worker can import it, so its functions are sent by name. `is_own` says that it has
source which the user edits, so that a job must get the submitter's version. `is_fixed_module` says that its
version number identifies its content, so that a result may be reused without looking at its files.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import site
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from itertools import accumulate
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple

MAIN_MODULES: Final = ("__main__", "__mp_main__")
"""The names of the running script or notebook, which mean something else in every other process."""
PACKAGE_FOLDERS: Final = frozenset({"site-packages", "dist-packages"})
_OURS: Final = __name__.partition(".")[0]
_OUR_WIDGETS: Final = f"{_OURS}_widgets"
# Debian's ``sitecustomize`` links from the standard library to /etc, so its real path looks like a user's.
_STANDARD_OR_OURS: Final = sys.stdlib_module_names | {*sys.builtin_module_names, "sitecustomize", _OURS}
_FIXED_PREFIXES: Final = (
    "<frozen ",
    f"{Path(os.__file__).parent}{os.sep}",
    f"{Path(__file__).parents[1]}{os.sep}",
)
LIBRARY_BYTES: Final = 1024 * 1024
"""Following the code and the state of a package with more source would add seconds or minutes to a cell."""
_SUFFIXES: Final = (".py", ".so", ".pyd")


class Location(NamedTuple):
    """Where a module is: its file (None for a namespace package) and the directories of its submodules."""

    file: str | None
    folders: tuple[str, ...] = ()

    @property
    def places(self) -> tuple[str, ...]:
        """The file, or else the directories."""
        return (self.file,) if self.file else self.folders


@functools.cache
def _site_folders() -> frozenset[str]:
    """Return the directories of the standard library, and those that packages are installed in."""
    folders = {sysconfig.get_paths()[name] for name in ("stdlib", "platstdlib", "purelib", "platlib")}
    if hasattr(site, "getsitepackages"):  # old versions of virtualenv lack it
        folders.update(site.getsitepackages())
    if site.ENABLE_USER_SITE:
        folders.add(site.getusersitepackages())
    return frozenset(folders)


@functools.cache
def _interpreter_roots() -> tuple[str, ...]:
    """Return the directories whose modules any process of this interpreter can import."""
    folders = set(_site_folders())
    for folder in _site_folders():
        for file in Path(folder).glob("*.pth"):
            folders.update(_editable_folders(file))
    return tuple(os.path.realpath(folder).rstrip(os.sep) + os.sep for folder in folders)


def _editable_folders(pth_file: Path) -> Iterable[str]:
    """Yield the directories that a ``.pth`` file adds to `sys.path`."""
    for line in pth_file.read_text(encoding="utf-8", errors="replace").splitlines():
        if line.strip() and not line.startswith(("#", "import")):
            folder = pth_file.parent / line.strip()
            if folder.is_dir():
                yield str(folder)


@functools.cache
def _holds_packages(entry: str) -> bool:
    """Return whether a `sys.path` entry is an archive or a directory of installed packages."""
    path = Path(entry)
    if path.is_dir():
        return path.name in PACKAGE_FOLDERS or any(path.glob("*.dist-info/RECORD"))
    return path.is_file()


@functools.cache  # a kernel asks for the roots once for each package that it has loaded
def _real_root(entry: str) -> str:
    return os.path.realpath(entry) + os.sep


def _roots() -> tuple[str, ...]:
    """Return the locations of installed modules: the interpreter's directories and those on `sys.path`.

    ``uv run --with``, PYTHONPATH and `site.addsitedir` add such directories. A worker has them too if it was
    started in the same way.
    """
    added = [_real_root(entry) for entry in sys.path if entry and _holds_packages(entry)]
    return (*_interpreter_roots(), *added)


def is_among_packages(path: str) -> bool:
    """Return whether a file or directory is inside a location of installed packages, editable or not."""
    return os.path.realpath(path).startswith(_roots())


@functools.cache
def _is_project_root(root: str) -> bool:
    """Return whether one of the `_roots` is the source directory of an editable package other than ours."""
    if root in map(_real_root, _site_folders()) or _holds_packages(root):
        return False
    return not Path(root, _OURS, "__init__.py").is_file()


def _is_among_libraries(path: str) -> bool:
    """Return whether a path `is_among_packages`, other than by being in a project of the user's."""
    real = os.path.realpath(path)
    return any(real.startswith(root) and not _is_project_root(root) for root in _roots())


def is_fixed_path(path: str) -> bool:
    """Return whether a path is in the standard library, in lakeshore, or in a non-editable package."""
    if path.startswith(_FIXED_PREFIXES):
        return True
    return not PACKAGE_FOLDERS.isdisjoint(Path(path).parts) and is_among_packages(path)


def is_standard_or_ours(name: str) -> bool:
    """Return whether a module name belongs to the standard library or lakeshore, which every worker has."""
    return name.partition(".")[0] in _STANDARD_OR_OURS


def _editable_finders() -> list[ModuleType]:
    """Return the modules with which setuptools maps the names of editable installs that add no path entry."""
    names = (str(getattr(finder, "__module__", "")) for finder in sys.meta_path)
    return [sys.modules[name] for name in names if name.startswith("__editable__") and name in sys.modules]


def _has_editable_finder(top: str) -> bool:
    for finder in _editable_finders():
        if top in getattr(finder, "MAPPING", ()) or top in getattr(finder, "NAMESPACES", ()):
            return True
    return False


def namespace_of(module: object) -> Mapping[str, Any]:
    """Return a module's globals without running its code, which would load a lazy module."""
    if not issubclass(type(module), ModuleType):
        return {}
    names: Mapping[str, Any] = object.__getattribute__(module, "__dict__")
    return names


def loaded_class(module: str, name: str) -> type | None:
    """Return a library's class if the library is loaded, and not just a stub or a lazy proxy."""
    value = namespace_of(sys.modules.get(module)).get(name)
    return value if isinstance(value, type) else None


def _file_attribute(module: object) -> str | None:
    """Return a module's ``__file__``, even if the package has replaced itself with a proxy."""
    try:
        file = module.__file__  # type: ignore[attr-defined]
    except Exception:  # noqa: BLE001 - the `__getattr__` of a stub may raise anything
        return None
    return file if isinstance(file, str) else None


def _folders(path: Iterable[str] | None) -> tuple[str, ...]:
    try:
        return tuple(path or ())
    except (KeyError, TypeError):  # a namespace package whose parent was unloaded, or a stub
        return ()


def location_of(module: object) -> Location:
    """Return where a loaded module came from."""
    names = namespace_of(module)
    return Location(_file_in(names), _folders(names.get("__path__")))


def _file_in(names: Mapping[str, Any]) -> str | None:
    file = names.get("__file__")
    return file if isinstance(file, str) else None


def location_in(spec: ModuleSpec) -> Location:
    """Return where a module would be imported from."""
    file = spec.origin if spec.has_location else None
    return Location(file, _folders(spec.submodule_search_locations))


_installed: dict[tuple[str, str | None], bool] = {}
_of_libraries: set[tuple[str, str | None]] = set()
"""The names and files of installed modules that are not own. Searches ask about these for every object."""
_adopted: set[str] = set()


def is_installed(module: ModuleType) -> bool:
    """Return whether another process with the same packages can import `module` by name."""
    return _is_installed(module.__name__, _file_attribute(module), module)


def names_installed_module(name: object) -> bool:
    """Return whether a ``__module__`` attribute names a loaded module that `is_installed`."""
    if not isinstance(name, str):
        return False
    module = sys.modules.get(name)
    return module is not None and is_installed(module)


def _is_installed(name: str, file: str | None, module: object) -> bool:
    installed = _installed.get((name, file))
    if installed is None:
        installed = _is_installed_at(name, Location(file, location_of(module).folders))
        _installed[name, file] = installed
    return installed


def _is_installed_at(name: str, location: Location) -> bool:
    if name in MAIN_MODULES:
        return False
    top = name.partition(".")[0]
    if top == _OURS:  # every worker has lakeshore, even if it runs from a checkout
        return True
    if is_standard_or_ours(name):  # unless a file of the user's hides the standard module
        return location.file is None or is_fixed_path(location.file) or is_among_packages(location.file)
    package = sys.modules.get(top)
    package_file = _file_in(namespace_of(package)) or _file_attribute(package)
    if package_file is not None and (name, location.file) != (top, package_file):
        # An installed package finds its own submodules, wherever their files are. Its answer is cached, so
        # the thousands of modules of a large library cost no further system calls.
        return _is_installed(top, package_file, package)
    if _has_editable_finder(top):
        return True
    if location.file is not None:
        return _is_importable_as(name, location.file)
    return any(map(is_among_packages, location.folders))


def _is_importable_as(name: str, file: str) -> bool:
    """Return whether `file` is at the location of an installed module with this name."""
    real = os.path.realpath(file)
    for root in _roots():
        if real.startswith(root):
            *parts, leaf = Path(real[len(root) :]).parts
            stem = leaf.partition(".")[0]
            if stem != "__init__":
                parts.append(stem)
            if parts == name.split("."):
                return True
    return False


@functools.cache
def _is_editable_at(name: str, location: Location) -> bool:
    """Return whether an installed module is part of an editable package other than a library."""
    if is_standard_or_ours(name) or name == _OUR_WIDGETS:
        return False
    if location.file is not None and not location.file.endswith(".py"):
        return False
    package = _outermost_package(name)
    if package is not None and not _is_editable_at(package, location_of(sys.modules.get(package))):
        return False
    if not location.places or any(map(_is_among_libraries, location.places)):
        return False
    return package is not None or not any(map(is_library, location.folders))


def _outermost_package(name: str) -> str | None:
    """Return a module's first parent that has a file. Several distributions may share a namespace package."""
    parents = accumulate(name.split(".")[:-1], "{}.{}".format)
    return next((parent for parent in parents if _file_in(namespace_of(sys.modules.get(parent)))), None)


def _is_own_at(name: str, location: Location, *, is_installed: bool) -> bool:
    if name.partition(".")[0] in _adopted:
        return location.file is None or location.file.endswith(".py")
    if is_installed:
        return _is_editable_at(name, location)
    if not location.places or name.partition(".")[0] == _OUR_WIDGETS:
        return False
    return not _is_among_libraries(location.places[0])  # such as a module that a package vendors


def is_own(module: object) -> bool:
    """Return whether a module is the user's own: a file or directory that is editable or not installed.

    `module` may be any value of `sys.modules`, or None.
    """
    names = namespace_of(module)
    name = names.get("__name__")
    if not isinstance(name, str) or name in MAIN_MODULES or sys.modules.get(name) is not module:
        return False
    if names.get("__spec__") is None:
        return False
    file = _file_in(names)
    if (name, file) in _of_libraries:
        return False
    installed = _is_installed(name, file, module)
    own = _is_own_at(name, location_of(module), is_installed=installed)
    if installed and not own and file is not None:
        _of_libraries.add((name, file))
    return own


def is_own_source(module: object) -> bool:
    """Return whether a module `is_own` and is no extension module, which cannot be sent or imported twice."""
    if not is_own(module):
        return False
    file = location_of(module).file
    return file is None or file.endswith(".py")


def is_users_definition(definition: Any) -> bool:
    """Return whether a function or class was defined in the notebook or script, or in an own module."""
    return is_users_module(getattr(definition, "__module__", ""))


def is_users_module(name: object) -> bool:
    """Return whether a module name is that of the notebook, or of one of the user's own modules."""
    if type(name) is not str or name == "builtins":  # searches ask for this one most often
        return False
    if _adopted and name.partition(".")[0] in _adopted:
        return True
    return name in MAIN_MODULES or is_own(sys.modules.get(name))


_own: dict[str, tuple[object, bool]] = {}


@contextlib.contextmanager
def adopting(package: str) -> Iterator[None]:
    """Count the modules of a top-level package as the user's own in the block, even if it is installed."""
    _adopted.add(package)
    _of_libraries.clear()
    _own.clear()
    try:
        yield
    finally:
        _adopted.discard(package)
        _own.clear()


def loaded_own_modules() -> list[str]:
    """Return the names of the user's own modules that this process has imported."""
    names = []
    # Unlike `copy`, listing the items may start a collection, during which another thread can import.
    for name, module in sys.modules.copy().items():
        known = _own.get(name)
        if known is None or known[0] is not module:
            is_alias = namespace_of(module).get("__name__") != name
            known = (module, not is_alias and is_own(module))
            if namespace_of(module).get("__spec__") is not None:  # otherwise it may yet be imported in place
                _own[name] = known
        if known[1] and type(module).__module__ != "importlib.util":  # a lazy module has not run yet
            names.append(name)
    return names


def is_fixed_module(name: str) -> bool:
    """Return whether a module is in the standard library, in lakeshore, or in a non-editable package.

    The module need not be loaded, and is not imported. A module that does not exist is not fixed.
    """
    if name in MAIN_MODULES:
        return False
    file = location_of(sys.modules.get(name)).file
    if file is not None:
        return is_fixed_path(file)
    top = name.partition(".")[0]
    if top == _OURS or top in sys.builtin_module_names:
        return True
    spec = spec_of(top)
    if spec is not None:
        return all(map(is_fixed_path, location_in(spec).places))
    return top in sys.modules and is_installed(sys.modules[top])


def spec_of(name: str) -> ModuleSpec | None:
    """Return how a module would be imported, or None. This imports nothing for a top-level name."""
    try:
        return importlib.util.find_spec(name)
    except (ImportError, ValueError, AttributeError):  # a loaded module may have no spec
        return None


def is_importable(top: str) -> bool:
    """Return whether this process can import a top-level module, without importing it."""
    return sys.modules.get(top) is not None or spec_of(top) is not None


def find_own(top: str, first: Sequence[str] = (), *, before_loaded: bool = False) -> Location | None:
    """Return where a top-level module is if it `is_own` or would be once imported, and otherwise None.

    The directories in `first` are searched before `sys.path`. With `before_loaded`, they also take precedence
    over a module that this process has imported.
    """
    is_loaded = top in sys.modules
    if not top.isidentifier() or (is_standard_or_ours(top) and not is_loaded):
        return None
    nearby = None
    if not is_loaded or (before_loaded and not is_standard_or_ours(top)):
        nearby = find_in(first, top)
    if nearby is not None and nearby.file is not None:
        return nearby
    if is_loaded:
        module = sys.modules[top]
        return location_of(module) if is_own(module) else None
    spec = spec_of(top)
    if spec is None:
        PathFinder.invalidate_caches()  # slow, but the file may be new
        spec = spec_of(top)
    if spec is None:  # as in an import, a plain directory counts only if no module has its name
        return nearby
    location = location_in(spec)
    return location if _is_own_at(top, location, is_installed=_is_installed_at(top, location)) else None


def find_in(folders: Sequence[str], name: str) -> Location | None:
    """Return where the source of a module with an undotted name is in these directories, or None."""
    # `os.path` raises no error for a directory that may not be read, unlike `pathlib`.
    candidates = [os.path.join(folder, name) for folder in folders]  # noqa: PTH118 - as above
    for candidate in candidates:
        package_file = f"{candidate}{os.sep}__init__.py"
        if os.path.isfile(package_file):  # noqa: PTH113 - as above
            return Location(package_file, (candidate,))
        if os.path.isfile(f"{candidate}.py"):  # noqa: PTH113 - as above
            return Location(f"{candidate}.py")
    portions = tuple(filter(os.path.isdir, candidates))
    return Location(None, portions) if portions else None


def is_installed_package(top: str) -> bool:
    """Return whether a top-level name is found among the installed packages, without running any code."""
    if _has_editable_finder(top):
        return True
    spec = PathFinder.find_spec(top)
    return spec is not None and any(map(is_among_packages, location_in(spec).places))


def find_source(name: str) -> str | None:
    """Return the Python file that importing a module would run, or None. No parent package is imported."""
    folders: list[str] | None = None
    file = None
    parts = name.split(".")
    for depth in range(1, len(parts) + 1):
        if depth > 1 and folders is None:  # the parent is not a package
            return None
        partial = ".".join(parts[:depth])
        try:
            spec = PathFinder.find_spec(partial, folders) or _find_editable(partial)
        except KeyError:  # a nested namespace package, which can only be found by importing its parent
            return None
        if spec is None:
            return None
        file = spec.origin
        folders = spec.submodule_search_locations
        if folders is not None:  # a loaded package may have changed its path
            folders = list(getattr(sys.modules.get(partial), "__path__", folders))
    if file is None or not file.endswith(".py"):
        return None
    return file


def _find_editable(name: str) -> ModuleSpec | None:
    for module in _editable_finders():
        finder = getattr(module, "_EditableFinder", None)
        if finder is not None:
            spec: ModuleSpec | None = finder.find_spec(name)
            if spec is not None:
                return spec
    return None


def code_files_in(root: str) -> Iterator[str]:
    """Yield the source files and extension modules in a package's directory, or a single module's file."""
    if Path(root).is_file():
        yield root
    for here, folders, names in os.walk(root):
        files = [f"{here}{os.sep}{name}" for name in names if name.endswith(_SUFFIXES)]
        yield from files
        is_data = here != root and not files  # it may be huge
        folders[:] = [] if is_data else [name for name in folders if _may_be_package(name)]


def _may_be_package(name: str) -> bool:
    return name.isidentifier() and name not in ("__pycache__", "tests")


@functools.cache
def is_library(folder: str) -> bool:
    """Return whether a package has extension modules, or more source than `LIBRARY_BYTES`."""
    total_bytes = 0
    for file in code_files_in(folder):
        with contextlib.suppress(OSError):  # a broken link
            total_bytes += Path(file).stat().st_size
        if total_bytes > LIBRARY_BYTES or not file.endswith(".py"):
            return True
    return False
