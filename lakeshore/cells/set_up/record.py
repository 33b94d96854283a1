"""The set-up of this process's libraries, in the form in which another process can apply it."""

from __future__ import annotations

import contextlib
import enum
import functools
import re
import sys
from collections.abc import Iterator
from pathlib import PurePath
from types import BuiltinFunctionType, EllipsisType, FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_own
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.base.credentials import is_possible_credential, suggests_credential
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.registry import has_trait, package_of
from lakeshore.base.patching import Patches
from lakeshore.cells.resume.process.addresses import Address, is_same
from lakeshore.cells.settings import process_settings
from lakeshore.functions.project.module_places import Inputs

_LARGEST_BYTES: Final = 1024 * 1024
"""The size limit for one value, since it is sent with every cell."""
_HAS_STATE: Final = "__has_state__"
"""Among the variables of a call, this says that the state of the call's package travels too."""
_INPUTS: Final = "__inputs__"
_MOST_ITEMS: Final = 10_000
_MOST_LEVELS: Final = 8
_NAME: Final = re.compile(r"[\w-]+")
_PLAIN_CLASSES: Final = (
    type, FunctionType, BuiltinFunctionType, staticmethod, classmethod, property, functools.partial,
    functools.partialmethod, PurePath, enum.Enum, EllipsisType,
)  # fmt: skip


class Call(NamedTuple):
    """A statement to repeat.

    Attributes
    ----------
    digest : bytes
        Identifies the statement together with its variables.
    subject : Address
        The library's function, for messages.
    libraries, values : dict
        Its variables: the parts of libraries, which a process may lack, and all others.
    """

    digest: bytes
    subject: Address
    source: str
    libraries: dict[str, Address]
    values: dict[str, Any]

    @property
    def has_state(self) -> bool:
        """Whether its sender has also sent the state of the package, which includes the call's changes."""
        return _HAS_STATE in self.values

    @property
    def inputs(self) -> Inputs:
        """What the call has found in its editable package."""
        return dict(self.values.get(_INPUTS, {}))

    def with_inputs(self, inputs: Inputs) -> Call:
        """Return the call with `inputs`. Stored calls have them among their variables."""
        return self._replace(values={**self.values, _INPUTS: inputs})


class Assignment(NamedTuple):
    """An attribute of a library, and its value. `digest` is None if it has its original value again."""

    digest: bytes | None
    address: Address
    value: Any


class Omission(NamedTuple):
    """A change that cannot be copied, and how often it was made."""

    package: str
    times: int


def _leaves(value: Any, level: int = 0) -> Iterator[Any]:
    is_container = type(value) in PLAIN_TYPES and type(value) not in ATOMS
    if not is_container or len(value) > _MOST_ITEMS or level > _MOST_LEVELS:
        yield value
        return
    for item in value.items() if type(value) is dict else value:
        yield from _leaves(item, level + 1)


def is_plain(value: object) -> bool:
    """Return whether a value consists of plain data and code. Other objects may hold data or credentials."""
    return all(type(each) in ATOMS or issubclass(type(each), _PLAIN_CLASSES) for each in _leaves(value))


def texts_in(value: object) -> list[str]:
    """Return the strings and paths in a plain value."""
    return [str(each) for each in _leaves(value) if issubclass(type(each), (str, PurePath))]


def has_credential(name: str, texts: list[str]) -> bool:
    """Return whether the strings of a named value may contain a credential. One may name another."""
    words = _NAME.findall(name)
    if len(texts) < _MOST_ITEMS // 100:
        words += filter(_NAME.fullmatch, texts)
    names = {name if name.isidentifier() else "", *filter(suggests_credential, words)}
    return any(is_possible_credential(each, text) for each in names for text in texts if text != each)


def _has_state(module: str) -> bool:
    """Return whether a module is of the user's editable package, whose state travels like a variable."""
    return is_own(sys.modules.get(module))


def _as_sent(call: Call) -> Call:
    return (
        call._replace(values={**call.values, _HAS_STATE: True}) if _has_state(call.subject.module) else call
    )


def _outside_databases(packages: dict[str, str]) -> list[str]:
    return [
        label for label, package in packages.items() if not has_trait(package, Trait.HAS_DEFAULT_DATABASE)
    ]


class Record:
    """The changes to libraries that this process has made or received.

    Attributes
    ----------
    shell : InteractiveShell
        The shell that runs the user's statements.
    is_kernel : bool
        Whether the objects of this process are the user's own, as opposed to copies that each job may renew.
    calls : list of Call
        The last occurrence of each statement, in order.
    originals : dict
        The value that each assigned attribute had at first.
    omissions : dict
        The changes of both processes that cannot be copied, by what a note calls them.
    missing : dict
        The package of each change that this process lacks and has not reported yet, likewise.
    """

    def __init__(self) -> None:
        self.shell: Any = None
        self.is_kernel = False
        self.calls: list[Call] = []
        self.originals: dict[Address, object] = {}
        self.omissions: dict[str, Omission] = {}
        self.missing: dict[str, str] = {}

    def digest_of(self, value: object) -> bytes | None:
        """Return the digest of a value, or None if it cannot be sent."""
        # This imports cloudpickle, which `%load_ext lakeshore` should not wait for.
        from lakeshore.cells.pickling.picklers import digest_of

        return digest_of([value], {} if self.shell is None else self.shell.user_ns, _LARGEST_BYTES)

    def add(self, call: Call) -> None:
        """Record a statement that has run in this process."""
        self.calls = [each for each in self.calls if each.digest != call.digest]
        self.calls.append(call)

    def omit(self, label: str, subject: Address, *, is_new: bool = True) -> None:
        """Record a change that cannot be copied. Unless it `is_new`, a process names it only once."""
        known = self.omissions.get(label)
        if known is None:
            self.omissions[label] = Omission(package_of(subject.module), 1)
        elif is_new:
            self.omissions[label] = known._replace(times=known.times + 1)

    def read_omissions(self) -> dict[str, Omission]:
        """Return the setting with the changes that cannot be copied. Raise `KeyError` if there are none."""
        if not self.omissions:
            raise KeyError
        return dict(self.omissions)

    def write_omissions(self, omissions: dict[str, Omission]) -> None:
        """Take note of the changes that another process has made, and that this one lacks."""
        for label, omission in omissions.items():
            if label not in self.omissions or self.omissions[label].times < omission.times:
                self.omissions[label] = omission
                if not _has_state(omission.package):
                    self.missing[label] = omission.package

    def has_changed(self, package: str) -> bool:
        """Return whether any statement has set a package up."""
        called = [package_of(call.subject.module) for call in self.calls]
        return package in (*called, *(each.package for each in self.omissions.values()))

    def unsaved(self) -> list[str]:
        """Return the changes that a kernel's save lacks. Unlike a job, it has the default databases."""
        omitted = {label: each.package for label, each in self.omissions.items() if label not in self.missing}
        return sorted(label for label in _outside_databases(omitted) if not _has_state(omitted[label]))

    def take_missing(self) -> list[str]:
        """Return what this process lacks, and forget it. A restored kernel names all its losses at once."""
        labels = _outside_databases(self.missing)
        for label in labels:
            self.omissions.pop(label, None)
        self.missing.clear()
        return labels

    def read(self) -> tuple[list[Call], list[Assignment]]:
        """Return the setting with the changes that can be copied. Raise `KeyError` if there are none."""
        assignments = list(filter(None, map(self._assignment_of, sorted(self.originals, key=str))))
        if not self.calls and not assignments:
            raise KeyError
        return list(map(_as_sent, self.calls)), assignments

    def _assignment_of(self, address: Address) -> Assignment | None:
        value = address.read()
        # With the state of a package, the other process has got another original value.
        if is_same(value, self.originals[address]) and not _has_state(address.module):
            return Assignment(None, address, None)
        if is_plain(value) and not has_credential(str(address.steps[-1]), texts_in(value)):
            digest = self.digest_of(value)
            if digest is not None:
                return Assignment(digest, address, value)
        self.omit(f"the value of `{address}`", address, is_new=False)
        return None

    def write(self, steps: tuple[list[Call], list[Assignment]]) -> None:
        """Apply the set-up of another process, as far as this one lacks it."""
        calls, assignments = steps
        new = self._new_calls(calls)
        if new:
            # A call may change a setting that was changed back later, and which is therefore not sent.
            settings = process_settings.read()
            settings.pop(process_settings.SET_UP, None)
            for call in new:
                self.add(call)
                with self._applying(f"the effect of `{call.subject}`", call.subject):
                    self._run(call)
            process_settings.write(settings)
        for assignment in assignments:
            with self._applying(f"the value of `{assignment.address}`", assignment.address):
                self._assign(assignment)

    def _new_calls(self, calls: list[Call]) -> list[Call]:
        """Return the calls from the first one on that has not run here, or not in this order."""
        own = iter(self.calls)
        for index, call in enumerate(calls):
            done = next((each for each in own if each.digest == call.digest), None)
            if done is None:
                return calls[index:]
            # A job may have a new copy of a registered class, of which its variables are instances.
            classes = [name for name, value in call.values.items() if issubclass(type(value), type)]
            if not self.is_kernel and any(call.values[name] is not done.values[name] for name in classes):
                done.values.update(call.values)
                with contextlib.suppress(Exception):  # the library does not let a name be registered twice
                    self._run(call)
        return []

    def _run(self, call: Call) -> None:
        if not call.has_state:
            self._execute(call)
            return
        from lakeshore.cells.set_up.own_state import keeping_state  # it imports cloudpickle

        with keeping_state(package_of(call.subject.module), call.inputs):
            self._execute(call)

    def _execute(self, call: Call) -> None:
        names = {name: address.follow() for name, address in call.libraries.items()}
        with Patches() as patches:
            # The notebook already has the displays of the call, such as the scripts of a plotting library.
            patches.add(
                lambda: getattr(self.shell, "display_pub", None),
                "publish",
                lambda _: lambda *_, **__: None,
                on_top=True,
            )
            exec(call.source, names | call.values)  # noqa: S102 - the user's own statement

    def _assign(self, assignment: Assignment) -> None:
        address = assignment.address
        address.parent.follow()  # it imports the module
        present = address.read()
        original = self.originals.setdefault(address, present)
        if assignment.digest is None:
            address.write(original)
        elif (
            not (self.is_kernel or _has_state(address.module)) or self.digest_of(present) != assignment.digest
        ):
            address.write(assignment.value)

    @contextlib.contextmanager
    def _applying(self, label: str, subject: Address) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - another version of the library may raise anything
            self.missing[f"{label} ({type(error).__name__})"] = package_of(subject.module)


current: Final = Record()
