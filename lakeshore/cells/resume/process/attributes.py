"""Restore what the cell has assigned to the attributes of modules, of their classes and of their objects."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import imports
from lakeshore.analysis.bytecode import Dotted
from lakeshore.analysis.modules import MAIN_MODULES, is_own, namespace_of
from lakeshore.analysis.primitives import PLAIN_TYPES
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations import libraries
from lakeshore.base.text import some
from lakeshore.cells import rebuild
from lakeshore.cells.arrays import Anchors
from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling.hashers import NoHash, try_to_read
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.aspects import Aspect, Rebuild, Session
from lakeshore.cells.resume.features import CLASSES, SUPPORT, Usage
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.process import own_modules
from lakeshore.cells.resume.process.addresses import ABSENT, Address, address_of
from lakeshore.cells.resume.process.survey import Finding, PatchFinder, signature_of
from lakeshore.cells.resume.process.user_code import Code, UserCode, home_of, ignoring_errors, is_users
from lakeshore.cells.updates import set_items
from lakeshore.functions.capture import type_name
from lakeshore.functions.reference import reference_of

_STREAMS: Final = ("stdout", "stderr")
_SUSPECT_BYTES: Final = 1 << 20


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
