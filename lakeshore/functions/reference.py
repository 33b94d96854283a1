"""Decides which functions can be sent by reference (module and name), and which a worker may import and run.

Only functions of installed modules are sent by reference: the standard library, editable installs, and
package directories or archives on `sys.path`. A worker started elsewhere could not import a module from the
working directory or from a source directory on `sys.path`, so those functions are sent by value.
"""

from __future__ import annotations

import importlib
import sys
import time
import warnings
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from lakeshore.analysis.modules import (
    MAIN_MODULES,
    is_installed,
    is_installed_package,
    names_installed_module,
    namespace_of,
)
from lakeshore.analysis.udf_names import udf_names
from lakeshore.errors import DispatchError, NotImportable, NotSupported, StaleSource
from lakeshore.functions import windows
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.source import SourceHash, is_edited, label_of, source_hash

if TYPE_CHECKING:
    from lakeshore.planes.remote import RemotePlane
    from lakeshore.shipping.git_trees.mount import Mount


def reference_of(fn: object) -> tuple[str, str] | None:
    """Return ``(module, qualname)`` if that name currently refers to `fn` or a UDF of it, else None."""
    module = getattr(fn, "__module__", None)
    qualname = getattr(fn, "__qualname__", None)
    if not isinstance(module, str) or not isinstance(qualname, str) or "<" in qualname:
        return None
    value: Any = sys.modules.get(module)
    if value is None or module in MAIN_MODULES:
        return None
    for part in qualname.split("."):
        value = getattr(value, part, None)
    is_same = value is fn or (isinstance(value, BodyWrapper) and value.fn is fn)
    is_class_method = isinstance(fn, MethodType) and isinstance(fn.__self__, type) and value == fn
    return (module, qualname) if is_same or is_class_method else None


def is_installed_global(function: FunctionType) -> bool:
    """Return whether a function is a global of an installed module. A quick test for a common case."""
    name = function.__module__
    if not names_installed_module(name) or goes_by_value(name):
        return False
    return namespace_of(sys.modules[name]).get(function.__qualname__) is function


def goes_by_value(module: str) -> bool:
    """Return whether `cloudpickle.register_pickle_by_value` was called for a module or its package."""
    engine = sys.modules.get("cloudpickle")
    names = () if engine is None else engine.list_registry_pickle_by_value()
    return any(f"{module}.".startswith(f"{name}.") for name in names)


def by_reference(fn: Callable[..., Any], *, force: bool = False) -> dict[str, Any] | None:
    """Return a reference to `fn`, or None if only this process can import it and `force` is false."""
    name = reference_of(fn)
    if name is None:
        return None
    module, qualname = name
    if not force and (not names_installed_module(module) or goes_by_value(module)):
        return None
    if windows.IS_WINDOWS and not force and windows.reduce(fn):  # other systems have it under another name
        return None
    source = source_hash(fn)
    if source.edited and not force:
        return None
    return {"kind": "ref", "module": module, "qualname": qualname, "src_hash": source.hash}


def _name(module: object, qualname: object) -> str:
    return f"{module}:{qualname}"


def from_registry(
    registry: Mapping[str, Callable[..., Any]], fn: Mapping[str, Any]
) -> Callable[..., Any] | None:
    """Look up a function in the registry by ``module:qualname`` and then by ``qualname``, or return None."""
    module = fn.get("module")
    qualname = fn.get("qualname")
    registered = registry.get(_name(module, qualname)) if module else None
    if registered is None and isinstance(qualname, str):
        registered = registry.get(qualname)
    return registered


def resolve_reference(
    fn: Mapping[str, Any], *, trusted: bool, allow_modules: Iterable[str], check_source: bool
) -> Callable[..., Any]:
    """Import the function that a reference names, if this worker is allowed to run it.

    Raises `NotImportable` if the function is not allowed or not found. Raises `StaleSource` if `check_source`
    is true and the worker's source differs from the submitted source.
    """
    module = fn.get("module")
    qualname = fn.get("qualname")
    expected = fn.get("src_hash")
    if not (isinstance(module, str) and isinstance(qualname, str) and module and qualname):
        raise NotImportable(
            f"invalid function reference {_name(module, qualname)!r}: expected a module and a function name. "
            "Submit the job again."
        )
    allowed = any(module == name or module.startswith(f"{name}.") for name in allow_modules)
    if not trusted:
        _refuse_program(module, qualname)
    if not (trusted or allowed):
        _check_before_import(module, qualname)
    value = _import(module, qualname, trusted=trusted)
    if not trusted:
        _check_imported(module, qualname, value, allowed)
    return _checked_function(module, qualname, value, expected if check_source else None)


_PERMIT = (
    "register it with run_worker(registry={{{name!r}: ...}}) or start the worker with --allow-module {module}"
)


def _refuse_program(module: str, qualname: str) -> None:
    """Reject ``package.__main__``, because importing it runs a program."""
    name = _name(module, qualname)
    last = module.rpartition(".")[2]
    if last in MAIN_MODULES:
        raise NotImportable(
            f"cannot import {name!r}: a module named {last} is a program's entry point, so importing it "
            "would run the program. Move the function to a separate module and allow that module with "
            "--allow-module. Alternatively, register the function with "
            f"run_worker(registry={{{name!r}: ...}})"
        )


def _check_before_import(module: str, qualname: str) -> None:
    """Reject a reference from an untrusted plane unless it is a module's own udf, without importing it."""
    name = _name(module, qualname)
    top = module.partition(".")[0]
    permit = _PERMIT.format(name=name, module=module)
    if any(part.startswith("_") or not part.isidentifier() for part in module.split(".")):
        raise NotImportable(
            f"cannot import {name!r}: its module name is private or invalid. To run the function, {permit}"
        )
    if top in sys.stdlib_module_names or top in sys.builtin_module_names or module in MAIN_MODULES:
        raise NotImportable(
            "jobs from a shared store or control plane may not call functions in the standard library, such "
            f"as {name!r}. To run this function, {permit}"
        )
    if "." in qualname:
        raise NotImportable(
            f"jobs from a shared store or control plane may only call top-level functions, but {name!r} is "
            f"a method or another attribute of a class or object. To run this function, {permit}"
        )
    if not is_installed_package(top):
        raise NotImportable(
            f"the package that contains {name!r} is not installed on this worker. Install it there. To run "
            f"the function without installing the package, {permit}"
        )
    if sys.modules.get(module) is None and qualname not in udf_names(module):
        raise NotImportable(
            "jobs from a shared store or control plane may only call @udf functions, but the worker found "
            f"no @udf decorator on {name!r} in the source code of {module}. Add lakeshore's @udf decorator "
            f"to the function. To run the function without the decorator, {permit}"
        )


def _check_imported(module: str, qualname: str, value: object, allowed: bool) -> None:
    """Reject a function from an untrusted plane if it belongs to another module or is not a udf."""
    name = _name(module, qualname)
    owner = getattr(value, "__module__", None)
    if owner != module:
        raise NotImportable(
            f"{name!r} is defined in {owner}, not in {module}. Jobs from a shared store or control plane "
            "must name the module that defines their function. Submit the job with that module's name."
        )
    if not (allowed or isinstance(value, BodyWrapper)):
        raise NotImportable(
            f"jobs from a shared store or control plane may only call @udf functions, and {name!r} is not a "
            "@udf. Decorate it with @udf. To run it without the decorator, "
            + _PERMIT.format(name=name, module=module)
        )


def _import(module: str, qualname: str, *, trusted: bool) -> Any:
    name = _name(module, qualname)
    if module in MAIN_MODULES:
        raise NotImportable(
            f"a worker cannot import {name!r}, because it is defined in the script or notebook that "
            "submitted the job. Submit the function by value with transport='pickle'."
        )
    try:
        value: Any = importlib.import_module(module)
    except (Exception, SystemExit) as error:  # importing runs the module's code, which may raise anything
        raise NotImportable(
            f"cannot import {module!r} on this worker ({type(error).__name__}: {error}). "
            "Install it on the worker, or submit with transport='pickle'."
        ) from error
    for part in qualname.split("."):
        if isinstance(value, ModuleType) and value.__name__ != module and not trusted:
            raise NotImportable(
                f"{name!r} is not defined in {module!r}: its dotted name refers to an attribute of another "
                f"module, {value.__name__!r}. Submit the job with the name of the module that defines the "
                "function."
            )
        try:
            # For an untrusted plane, bypass the module's __getattr__, which could import other modules.
            use_getattr = trusted or not isinstance(value, ModuleType)
            value = getattr(value, part) if use_getattr else vars(value)[part]
        except (AttributeError, KeyError):
            file = getattr(sys.modules[module], "__file__", None)
            raise NotImportable(
                f"{name!r} does not exist on this worker: the module {module} ({file}) has no {part!r}. "
                "Update the worker's copy of the module, or submit with transport='pickle'."
            ) from None
    return value


def _checked_function(module: str, qualname: str, value: Any, expected: str | None) -> Callable[..., Any]:
    """Return `value` after checking that it is callable and, if `expected` is given, has that source hash."""
    name = _name(module, qualname)
    actual = SourceHash(None) if expected is None else source_hash(value)
    if actual.edited:
        raise StaleSource(
            f"the source file of {name!r} was edited after this worker imported it. Restart the worker, then "
            "requeue the job."
        )
    if actual.hash is not None and actual.hash != expected:
        file = getattr(sys.modules[module], "__file__", None)
        raise StaleSource(
            f"the source code of {name!r} on the worker ({file}, hash {actual.hash}) differs from the "
            f"submitted version (hash {expected}). Update the code on the worker, restart the worker, and "
            "requeue the job. To skip this check, run the worker with runtime_policy='off'."
        )
    if not callable(value):
        raise NotImportable(f"{name!r} is a {type(value).__name__}, not a function")
    return value  # type: ignore[no-any-return]


PUSH_PAUSE: Final = 60.0
"""Seconds to wait before trying again after a control plane failed to store code."""

_paused_until: WeakKeyDictionary[RemotePlane, float] = WeakKeyDictionary()


def with_code(
    fn: Callable[..., Any], plane: RemotePlane, *, force: bool
) -> tuple[dict[str, Any], dict[str, Any]] | None:
    """Upload the git work tree that contains `fn`, and return the function's reference and the code's stamp.

    Returns None if the module is installed, so that no upload is needed. Also returns None if the function
    must be sent by value: the plane does not store files, git does not include the file, or the file was
    edited since it was imported (unless `force` is true). Warns and returns None if the upload fails or the
    module has the same name as a standard library module.

    Raises
    ------
    TransportError
        If the work tree exceeds the size limit. The message lists the largest files.
    """
    # Importing this takes 5 ms, and a local plane never needs it.
    from lakeshore.shipping.git_trees.git import CodeUnavailable, roots

    name = reference_of(fn)
    if name is None:
        return None
    module = sys.modules[name[0]]
    file = getattr(module, "__file__", None)
    if is_installed(module) or not isinstance(file, str) or not Path(file).is_file():
        return None
    top_name = name[0].partition(".")[0]
    if top_name in sys.stdlib_module_names:
        warnings.warn(
            f"your module {top_name!r} has the same name as a standard library module, so the code of "
            f"{label_of(fn)}() is not sent with the job. A worker would import the standard library module "
            f"instead of {file!r}. Rename your module.",
            stacklevel=2,
        )
        return None
    if (is_edited(fn) and not force) or time.monotonic() < _paused_until.get(plane, 0.0):
        return None
    try:
        pushed = plane.push_tree(Path(file).resolve().parent) if plane.keeps_files else None
    except NotSupported:
        return None
    except (CodeUnavailable, DispatchError) as error:
        _paused_until[plane] = time.monotonic() + PUSH_PAUSE
        warnings.warn(
            f"the code of {label_of(fn)}() could not be stored, so it is not sent with the job: {error}",
            stacklevel=2,
        )
        return None
    if pushed is None:
        return None
    top = pushed.top.resolve()
    real = Path(file).resolve()
    if not real.is_relative_to(top) or real.relative_to(top).as_posix() not in pushed.paths:
        return None  # ignored by git, or excluded from the upload
    import_roots = roots(top, real, name[0], sys.path, package=hasattr(module, "__path__"))
    reference = by_reference(fn, force=True)
    if import_roots is None or reference is None:
        return None
    return reference, {**pushed.stamp, "roots": import_roots}


def resolve_mounted(fn: Mapping[str, Any], mount: Mount, *, check_source: bool) -> Callable[..., Any] | None:
    """Import a referenced function from the job's code, or return None if the code lacks that module.

    Raises the same errors as `resolve_reference`.
    """
    module = fn.get("module")
    qualname = fn.get("qualname")
    expected = fn.get("src_hash")
    if not (isinstance(module, str) and isinstance(qualname, str) and qualname) or not mount.brings(module):
        return None
    _refuse_program(module, qualname)
    value = _import(module, qualname, trusted=False)
    loaded = sys.modules.get(module)
    if loaded is None or not mount.holds(loaded):
        raise NotImportable(
            f"the module {module!r} was sent with the job, but the worker imported a different module with "
            "the same name. Rename your module so that the names do not conflict."
        )
    return _checked_function(
        module, qualname, value, expected if check_source and isinstance(expected, str) else None
    )
