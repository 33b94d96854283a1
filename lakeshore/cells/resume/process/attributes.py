"""Restore what the cell has assigned to the attributes of modules, of their classes and of their objects."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import imports
from lakeshore.analysis.bytecode import Dotted
from lakeshore.analysis.modules import (
    MAIN_MODULES,
    is_own,
    is_standard_or_ours,
    loaded_own_modules,
    namespace_of,
)
from lakeshore.analysis.parts import attributes_of_class
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations import libraries
from lakeshore.base.text import some
from lakeshore.cells import rebuild
from lakeshore.cells.arrays import Anchors
from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling.changes import NoHash, try_to_read
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.aspects import Aspect, Rebuild, Session
from lakeshore.cells.resume.features import CLASSES, SUPPORT, Usage
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.process import own_modules
from lakeshore.cells.resume.process.addresses import ABSENT, Address, address_of
from lakeshore.cells.resume.process.user_code import (
    Code,
    UserCode,
    home_of,
    ignoring_errors,
    is_users,
    layers_of,
)
from lakeshore.cells.updates import set_items
from lakeshore.functions.capture import type_name
from lakeshore.functions.reference import reference_of

_STREAMS: Final = ("stdout", "stderr")
_SUSPECT_BYTES: Final = 1 << 20
_OURS: Final = "lakeshore"
_NAMED: Final = (FunctionType, BuiltinFunctionType, type)
_OF_THE_SHELL: Final = frozenset({"stdout", "stderr", "last_value", "last_exc", "last_type", "_"})
"""Globals of `sys` and `builtins` that belong to the running process, or to a ``with`` block."""


class _Suspect(NamedTuple):
    """A value that an import may have set as well as the cell. Its parcel is only loaded if it is missing."""

    signature: list[object]
    parcel: Parcel | None


@dataclass(slots=True)
class _Saved:
    """The attributes in a snapshot, the items of libraries' containers, and the variables for those."""

    assigned: dict[Address, Any] = field(default_factory=dict)
    suspects: dict[Address, _Suspect] = field(default_factory=dict)
    items: dict[Address, list[Any]] = field(default_factory=dict)
    aliases: dict[str, Address] = field(default_factory=dict)


class Attributes(Aspect):
    """Patches of libraries, settings that are attributes, and the data of the user's own modules."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._patch_finder = PatchFinder()
        self._suspects: dict[int, tuple[object, _Suspect]] = {}  # by the `id` of the value

    def objects(self) -> _Saved:
        """Return the present values, which are right whether or not their assignments have run yet."""
        code = UserCode.of_cell(self.session)
        saved = _Saved()
        for address, value, is_required in own_modules.data(code):
            if is_required or self._can_pickle(value):
                self._add(saved, address, value)
            elif address.steps[0] in code.identifiers and (type(value) in PLAIN_TYPES or is_users(value)):
                raise Obstacle(
                    f"`{address}` contains an object that cannot be pickled, and the cell may have changed "
                    "it. Keep that object in another global of the module"
                )
        for finding in self._patch_finder.findings(code.attribute_names):
            self._add_finding(saved, finding)
        for support in SUPPORT.active():
            for module, name in support.changed_globals():
                self._add_assignment(saved, Address(module, (name,)))
        for address in _assigned_by(code):
            self._add_assignment(saved, address)
        for address in _containers_changed_by(code):
            self._add_items(saved, address)
        for address in saved.assigned:
            saved.suspects.pop(address, None)
        return saved

    def _can_pickle(self, value: object) -> bool:
        reader = Probe(Table(self.session.namespace), Anchors(), hasher=NoHash())
        return try_to_read(reader, [value])

    def _add(self, saved: _Saved, address: Address, value: object) -> None:
        if _is_credential(address, value):
            raise Obstacle(
                f"`{address}` may be a credential, which is not stored. Use an environment variable instead"
            )
        if not self._can_pickle(value):
            raise Obstacle(
                f"`{address}` is a {type_name(value)} that cannot be pickled. Keep it in a function's local "
                "variable instead, or use `run.checkpoint`"
            )
        saved.assigned[address] = _undisguised(value)

    def _add_finding(self, saved: _Saved, finding: Finding) -> None:
        address, value, is_certain = finding
        if is_certain:
            self._add(saved, address, value)
        elif not _is_credential(address, value):
            if id(value) not in self._suspects:
                self._suspects[id(value)] = value, _Suspect(signature_of(value), self._parcel_of(value))
            _, saved.suspects[address] = self._suspects[id(value)]

    def _parcel_of(self, value: object) -> Parcel | None:
        # Libraries have hundreds of functions with the decorators of other libraries.
        if "__wrapped__" in libraries.attributes_of(value):
            return None
        packer = Packer(Table(self.session.namespace), hasher=NoHash)
        packer.add("value", value, limit=_SUSPECT_BYTES)
        parcel = packer.pack()
        return Parcel(parcel.records, list(map(bytearray, parcel.parts))) if parcel.records else None

    def _add_assignment(self, saved: _Saved, address: Address) -> None:
        if address.module == "sys" and address.steps[0] in _STREAMS:  # they belong to another aspect
            return
        value = address.read()
        if value is not ABSENT or _has_own_attributes(address.parent):
            self._add(saved, address, value)

    def _add_items(self, saved: _Saved, address: Address) -> None:
        container = address.read()
        if not issubclass(type(container), (dict, list, set)) or is_own(sys.modules.get(address.module)):
            return
        # These are among the settings, or belong to the process.
        if address.module == "sys" or CLASSES.for_class(type(container)) is Usage.SETTINGS:
            return
        items = list(dict.items(container) if isinstance(container, dict) else container)
        if not self._can_pickle(items):
            raise Obstacle(f"an item of `{address}` cannot be pickled. Use `run.checkpoint` instead")
        saved.items[address] = items
        for name, value in variables_in(self.session.namespace).items():
            if value is container:
                saved.aliases[name] = address

    def reduce(self, obj: Any) -> Rebuild | None:
        """Rebuild a built-in function that the cell has replaced. It is loaded before that is repeated."""
        if type(obj) is BuiltinFunctionType and type(obj.__self__) is ModuleType:
            address = Address(obj.__self__.__name__, (obj.__name__,))
            present = address.read()
            if present is not obj and present is not ABSENT:  # as after ``builtins.print = ...``
                return Rebuild(Address.follow, (address,))
        return None

    def restore(self, objects: _Saved) -> None:
        """Assign the attributes and items."""
        self._restore_suspects(objects.suspects)
        for address, value in objects.assigned.items():
            with _restoring(address):
                address.write(value)
        for address, items in objects.items.items():
            with _restoring(address):
                set_items(address.follow(), items)
        for name, address in objects.aliases.items():
            self.session.namespace[name] = address.follow()

    def _restore_suspects(self, suspects: dict[Address, _Suspect]) -> None:
        """Assign the values that the imports have not set in the same way, and name those that are lost."""
        lost = []
        for address, (signature, parcel) in suspects.items():
            if address.parent.read() is ABSENT or signature_of(address.read()) == signature:
                continue
            if parcel is None:
                lost.append(f"`{address}`")
                continue
            with _restoring(address):
                (loaded,) = unpack(parcel, Table(self.session.namespace))
                if loaded.error is not None:
                    raise loaded.error
                address.write(loaded.value)
        if lost:
            self.session.note(f"a library had replaced {some(lost)}, which could not be restored")


@contextlib.contextmanager
def _restoring(address: Address) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise CannotResume(f"`{address}` could not be restored ({type(error).__name__})") from error


def _assigned_by(code: UserCode) -> Iterator[Address]:
    for each in code.codes:
        yield from filter(None, (address_of(name, each) for name in each.effects.assigned))


def _containers_changed_by(code: UserCode) -> Iterator[Address]:
    for each in code.codes:
        methods = [call.function for call in each.effects.calls if call.function.attributes]
        receivers = [method._replace(attributes=method.attributes[:-1]) for method in methods]
        for name in (*each.effects.with_new_items, *receivers):
            address = address_of(name, each) if name.attributes else _imported_as(name, each)
            if address is not None:
                yield address


def _imported_as(name: Dotted, code: Code) -> Address | None:
    """Return the global of a module that a variable is, as after ``from library import REGISTRY``."""
    value = code.variable(name)
    for each in imports.all_imports(code.code):
        if value is not None and namespace_of(sys.modules.get(each.module)).get(name.variable) is value:
            return Address(each.module, (name.variable,))
    return None


def _has_own_attributes(address: Address) -> bool:
    """Return whether an attribute that cannot be read from an object is certainly not set."""
    with ignoring_errors():
        owner = address.follow()
        return type(owner) is ModuleType or isinstance(owner, type)
    return False


def _is_credential(address: Address, value: object) -> bool:
    if is_own(sys.modules.get(address.module)):  # its globals are stored like variables
        return False
    return type(value) is str and is_possible_credential(str(address.steps[-1]), value)


def _undisguised(value: Any) -> Any:
    """Copy a wrapper that has the name of the function that it replaces, and would be pickled as that."""
    if type(value) is not FunctionType or "__wrapped__" not in vars(value) or reference_of(value) is None:
        return value
    if home_of(value) in (value.__module__, *MAIN_MODULES):
        return value
    new = FunctionType(value.__code__, value.__globals__, value.__name__, None, value.__closure__)
    for name in (*rebuild.FUNCTION_ATTRIBUTES, "__dict__"):
        setattr(new, name, getattr(value, name))
    return new


# Search all loaded modules and their classes for attributes that other code has put there. The state before
# the cell is not known, since recording it would slow down every short cell. A function shows where it was
# defined instead, and the resuming process can compare the findings with its own state.


class Finding(NamedTuple):
    """An attribute that the cell may have set. `is_certain` says that it holds code of the notebook's."""

    address: Address
    value: Any
    is_certain: bool


@dataclass(slots=True)
class _Owner:
    """A module or a class, and what was found in it.

    Attributes
    ----------
    known : dict or None
        A copy of its attributes, from when they were examined.
    classes : list of _Owner
        The classes that it defines, if it is a module.
    """

    address: Address
    names: Mapping[str, Any]
    known: dict[str, Any] | None = None
    classes: list[_Owner] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)

    def is_unchanged(self) -> bool:
        try:  # it compares identical values at once, in C
            return self.names == self.known
        except Exception:  # noqa: BLE001 - a new value may raise anything when it is compared
            return False


class PatchFinder:
    """Finds foreign attributes. It examines only the modules and classes that changed since the last time."""

    def __init__(self) -> None:
        self._modules: dict[str, _Owner] = {}
        self._assigned: frozenset[str] = frozenset()
        self._users: set[str] = set()
        self._is_inert: dict[int, tuple[type, bool]] = {}

    def findings(self, assigned: frozenset[str]) -> list[Finding]:
        """Return the foreign attributes, and the plain or renamed values that have an `assigned` name."""
        assigned = frozenset(name for name in assigned if not name.startswith("__"))
        if not assigned <= self._assigned:
            self._assigned |= assigned
            self._modules.clear()
        self._users = {*MAIN_MODULES, *loaded_own_modules()}
        found: list[Finding] = []
        for name, module in sys.modules.copy().items():
            names = namespace_of(module)
            if names.get("__name__") == name and name not in MAIN_MODULES and not name.startswith(_OURS):
                owner = self._modules.get(name)
                if owner is None or owner.names is not names:
                    owner = _Owner(Address(name), names)
                if name not in self._users:  # the copy of their globals could keep a deleted model alive
                    self._modules[name] = owner
                self._collect(owner, found)
        return found

    def _collect(self, owner: _Owner, found: list[Finding]) -> None:
        if not owner.is_unchanged():
            self._examine(owner)
        found += owner.findings
        for each in owner.classes:
            if each.findings or not each.is_unchanged():
                self._collect(each, found)

    def _examine(self, owner: _Owner) -> None:
        module = owner.address.module
        is_module = not owner.address.steps
        owner.known = dict(owner.names)
        owner.classes = []
        owner.findings = []
        for name, value in owner.known.items():
            if name not in self._assigned and self._is_ordinary(value):
                continue
            # `torch.compile` adds globals with two underscores, which only its generated code reads.
            if type(name) is not str or (is_module and (name.startswith("__") or name in _OF_THE_SHELL)):
                continue
            homes = [home_of(layer) for layer in layers_of(value)]
            if is_module and issubclass(type(value), type) and homes == [module]:
                owner.classes.append(_Owner(owner.address.then(name), attributes_of_class(value)))
            is_certain = any(home in MAIN_MODULES for home in homes)
            may_be_assigned = name in self._assigned and _is_plain_or_renamed(name, value)
            if is_certain or may_be_assigned or self._is_foreign(value, homes, module):
                owner.findings.append(Finding(owner.address.then(name), value, is_certain))

    def _is_ordinary(self, value: Any) -> bool:
        """Rule out most values quickly, since a few libraries have half a million attributes."""
        kind = type(value)
        if kind is FunctionType:
            is_closure = "<locals>" in value.__code__.co_qualname
            return not is_closure and value.__globals__.get("__name__") not in self._users
        if id(kind) not in self._is_inert:
            is_container = kind in PLAIN_TYPES or issubclass(kind, ModuleType)
            can_wrap = issubclass(kind, (type, MethodType, property)) or kind.__dictoffset__ != 0
            self._is_inert[id(kind)] = kind, is_container or not (can_wrap or home_of(value) in self._users)
        return self._is_inert[id(kind)][1]

    def _is_foreign(self, value: Any, homes: list[str], module: str) -> bool:
        """Return whether a library's attribute is from a user's module, or a closure of another library."""
        if module in self._users:
            return False
        if not self._users.isdisjoint(homes):
            return True
        if type(value) is not FunctionType or "<locals>" not in value.__code__.co_qualname:
            return False
        package = homes[0].partition(".")[0]
        return package != module.partition(".")[0] and not is_standard_or_ours(package)


def _is_plain_or_renamed(name: str, value: Any) -> bool:
    if type(value) in ATOMS:
        return True
    return issubclass(type(value), _NAMED) and value.__name__ != name


def signature_of(value: Any) -> list[object]:
    """Return a description of a finding's value that is equal in processes that have the same one."""
    if type(value) in ATOMS:
        return [value]
    parts: list[object] = []
    for layer in layers_of(value):
        parts.append(home_of(layer))
        if type(layer) is FunctionType:
            parts.append(layer.__code__.co_qualname)
        elif issubclass(type(layer), _NAMED):
            parts.append(layer.__qualname__)
    return parts
