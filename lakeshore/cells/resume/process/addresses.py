"""`Address`: the place of a value within a module, which is the same in every process."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.bytecode import Dotted
from lakeshore.analysis.modules import MAIN_MODULES, namespace_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.resume.process.user_code import Code, home_of, ignoring_errors

ABSENT: Final = ...
"""The value at an address that has none. It is the same object after pickling."""


class Address(NamedTuple):
    """A module, and the attributes that lead from it to a value. An integer is an index."""

    module: str
    steps: tuple[str | int, ...] = ()

    def __str__(self) -> str:
        return ".".join(map(str, (self.module, *self.steps)))

    def then(self, *steps: str | int) -> Address:
        """Return the address of a part of the value."""
        return Address(self.module, (*self.steps, *steps))

    @property
    def parent(self) -> Address:
        """The address of the object that has the value."""
        return Address(self.module, self.steps[:-1])

    def follow(self) -> Any:
        """Return the value as an expression would. This may import its module, and raise any error."""
        value: Any = sys.modules.get(self.module) or importlib.import_module(self.module)
        for step in self.steps:
            value = value[step] if isinstance(step, int) else getattr(value, step)
        return value

    def read(self) -> Any:
        """Return the value as it was assigned, such as a `staticmethod` itself, or `ABSENT`."""
        if self.module not in sys.modules:
            return ABSENT
        with ignoring_errors():
            owner = self.parent.follow() if self.steps else None
            if isinstance(owner, type):
                return vars(owner).get(str(self.steps[-1]), ABSENT)
            return self.follow()
        return ABSENT

    def write(self, value: object) -> None:
        """Assign the value, or delete it if it is `ABSENT`. This may raise any error."""
        if is_same(self.read(), value):  # a setter may have side effects
            return
        owner = self.parent.follow()
        if value is ABSENT:
            delattr(owner, str(self.steps[-1]))
        else:
            setattr(owner, str(self.steps[-1]), value)


def is_same(first: object, second: object) -> bool:
    """Return whether assigning one value in place of the other changes nothing."""
    return first is second or (type(first) in ATOMS and type(first) is type(second) and first == second)


def address_of(name: Dotted, code: Code) -> Address | None:
    """Return the address that a dotted name in some code means, unless it is a part of a variable."""
    with ignoring_errors():
        start = _address_of_object(code.variable(name))
        if start is not None and start.module not in MAIN_MODULES:
            return start.then(*name.attributes)
    return None


def _address_of_object(value: Any) -> Address | None:
    if issubclass(type(value), ModuleType):
        address = Address(value.__name__)
    elif issubclass(type(value), type):
        address = Address(value.__module__, tuple(value.__qualname__.split(".")))
    else:  # a library's only instance of its class, as after ``from torch.backends.cuda import matmul``
        home = home_of(value)
        names = namespace_of(sys.modules.get(home))
        keys = [key for key, each in dict(names).items() if each is value]
        if not keys or type(value) in ATOMS:
            return None
        address = Address(home, (keys[0],))
    is_there = address.module in sys.modules and address.follow() is value
    return address if is_there else None
