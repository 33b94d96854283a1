"""Lets a job on a thread have its own modules, although the process has only one `sys.modules`.

While the job runs, the process's module of each such name has the class `Forwarding`. If the process has no
such module, a `Stub` stands in. Outside the job's context, both act as if the job did not exist.
"""

from __future__ import annotations

import builtins
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from lakeshore.analysis.modules import namespace_of
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Assigned
from lakeshore.functions.project import running

_users: dict[ModuleType, set[str]] = {}
"""For each module that forwards, the tokens of the jobs that need that."""
_lock = RLock()


class Forwarding(running.JobsModule):
    """The class of a module of this process while a job has its own version."""

    __slots__ = ()

    def __getattribute__(self, attribute: str) -> Any:
        # For a name that `sys.modules` has, reading this attribute is all that an import does.
        if attribute == "__spec__" and running.is_importing(sys._getframe(1)):
            _note_import(self)
        target = target_of(self, attribute)
        if target is self:
            return ModuleType.__getattribute__(self, attribute)
        try:
            return getattr(target, attribute)
        except AttributeError:
            if _name_of(self) != "__main__":
                raise
        return ModuleType.__getattribute__(self, attribute)  # a job on a thread can read the notebook

    def __setattr__(self, attribute: str, value: object) -> None:
        ModuleType.__setattr__(target_of(self, attribute), attribute, value)

    def __delattr__(self, attribute: str) -> None:
        ModuleType.__delattr__(target_of(self, attribute), attribute)


class Stub(Forwarding):
    """Stands for a module that only jobs have. It becomes the real module if other code needs that."""

    __slots__ = ()

    def __getattr__(self, attribute: str) -> Any:
        """Serve pickle, which imports a module without a statement, and repeat the error of an import."""
        name = _name_of(self)
        is_use = not attribute.startswith("_") or attribute == "__all__"
        if attribute == "__path__":
            is_use = sys._getframe(1).f_code.co_name == "_find_and_load_unlocked"
        if not is_use or target_of(self, attribute) is not self:
            raise AttributeError(f"module {name!r} has no attribute {attribute!r}")
        if sys.modules.get(name) is not self:
            return getattr(importlib.import_module(name), attribute)
        try:
            _make_real(self)
        except Exception as error:  # libraries ask all modules for attributes, and expect no other error
            raise AttributeError(f"cannot import the module {name!r}: {error}") from error
        return getattr(self, attribute)


def _name_of(module: ModuleType) -> str:
    return str(namespace_of(module)["__name__"])


def target_of(module: ModuleType, attribute: str = "__name__") -> ModuleType:
    """Return the module whose attribute the calling code must get."""
    job = running.current()
    if job is None or attribute == "__class__":
        return module
    own = job.version_of(_name_of(module), attribute)
    return module if own is None else own


def _note_import(module: ModuleType) -> None:
    job = running.current()
    if job is not None:
        job.note_import(_name_of(module))
    if type(module) is Stub and target_of(module) is module:
        _make_real(module)


def find_spec(name: str, path: Any, *, without: object = None) -> ModuleSpec | None:
    """Ask the finders for a module, whatever `sys.modules` has."""
    finders = [each for each in sys.meta_path if each is not without and hasattr(each, "find_spec")]
    return next(filter(None, (finder.find_spec(name, path) for finder in finders)), None)


def _make_real(stub: ModuleType) -> None:
    """Import the process's own module into a stub, which the importing code is about to receive."""
    name = _name_of(stub)
    parent, _, leaf = name.rpartition(".")
    with Assigned(running.on_thread, None):
        package = importlib.import_module(parent) if parent else None
        if type(stub) is not Stub:  # its package has imported it
            return
        spec = find_spec(name, None if package is None else package.__path__)
        if spec is None:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        names = vars(stub)
        with _lock:
            names.update(vars(importlib.util.module_from_spec(spec)), __builtins__=vars(builtins))
            ModuleType.__setattr__(stub, "__class__", Forwarding if stub in _users else ModuleType)
            sys.modules[name] = stub
        try:
            assert spec.loader is not None
            spec.loader.exec_module(stub)
        except BaseException:
            with _lock:
                stub.__class__ = Stub
                names.clear()
                names.update(vars(ModuleType(name)))
                if stub not in _users:
                    _restore(stub)
            raise
        if package is not None:
            setattr(package, leaf, stub)


def forward(name: str, token: str) -> ModuleType:
    """Make a name in `sys.modules` lead to the version of the job with this token. Return that entry."""
    with _lock:
        module = sys.modules.get(name)
        if module is None:
            module = Stub(name)
        if type(module) in (ModuleType, Forwarding, Stub):  # a class of the user's must stay
            _users.setdefault(module, set()).add(token)
            sys.modules[name] = module
        if type(module) is ModuleType:
            module.__class__ = Forwarding
    return module


def release(token: str) -> None:
    """Undo `forward` for a job that has ended."""
    with _lock:
        for module, tokens in list(_users.items()):
            tokens.discard(token)
            if not tokens:
                del _users[module]
                _restore(module)


def _restore(module: ModuleType) -> None:
    if type(module) is Forwarding:
        ModuleType.__setattr__(module, "__class__", ModuleType)
    elif type(module) is Stub:
        name = _name_of(module)
        parent, _, leaf = name.rpartition(".")
        if sys.modules.get(name) is module:
            del sys.modules[name]
        if namespace_of(sys.modules.get(parent)).get(leaf) is module:
            ModuleType.__delattr__(sys.modules[parent], leaf)
