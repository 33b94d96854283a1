"""The bindings and constants of gin. They may arrive before the job has imported their configurables."""

from __future__ import annotations

import copy
import sys
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.settings.base import SETTINGS, Setting
from lakeshore.cells.settings.process_settings import WITHHELD, Stored, is_equal, refusal, stored

_NAME: Final = "gin configuration"
_SEQUENCES: Final = {"list": list, "tuple": tuple}

Node = tuple[str, Any]
"""The kind of a part of a value, and its content."""

_received: Final[dict[str, Any]] = {}
"""The constants that came from another process."""


class _Withheld(NamedTuple):
    """Stands for a value that was not sent. gin deep-copies the bindings that a call uses."""

    name: str

    def __deepcopy__(self, memo: object) -> Any:
        raise refusal(f"the gin binding `{self.name}`")


class _LateReference(NamedTuple):
    """A reference such as ``@Adam()`` to a configurable that this process has not imported yet."""

    selector: str
    is_called: bool

    def __deepcopy__(self, memo: Any) -> Any:
        return copy.deepcopy(sys.modules["gin.config"].ConfigurableReference(*self), memo)

    def __repr__(self) -> str:
        return f"@{self.selector}{'()' if self.is_called else ''}"


def _node_of(config: Any, name: str, value: Any) -> Node:
    kind = type(value)
    if kind is config.ConfigurableReference:
        return "reference", (value.scoped_selector, value.evaluate)
    if kind is _LateReference:
        return "reference", tuple(value)
    if kind is list or kind is tuple:
        return kind.__name__, [_node_of(config, name, item) for item in value]
    if kind is dict:
        return "dict", [(key, _node_of(config, f"{name}.{key}", item)) for key, item in value.items()]
    return "value", WITHHELD if kind is _Withheld else stored(name, value)


def _value_of(config: Any, name: str, node: Node) -> Any:
    kind, content = node
    if kind == "reference":
        try:
            return config.ConfigurableReference(*content)
        except ValueError:
            return _LateReference(*content)
    if kind == "dict":
        return {key: _value_of(config, f"{name}.{key}", item) for key, item in content}
    if kind in _SEQUENCES:
        return _SEQUENCES[kind](_value_of(config, name, item) for item in content)
    return content[0] if content else _Withheld(name)


def _name_of(scope: str, selector: str, parameter: str) -> str:
    return scope if selector == "gin.macro" else f"{selector}.{parameter}"


def _get(config: Any) -> dict[str, Any]:
    bindings = {
        (scope, selector, parameter): _node_of(config, _name_of(scope, selector, parameter), value)
        for (scope, selector), values in list(config._CONFIG.items())
        for parameter, value in list(values.items())
    }
    constants = {name: stored(name, value) for name, value in config._CONSTANTS.items() if name[:4] != "gin."}
    return {"bindings": bindings, "constants": constants, "is_locked": config._CONFIG_IS_LOCKED}


def _put(config: Any, setting: dict[str, Any]) -> None:
    present = _get(config)
    table: dict[tuple[str, str], dict[str, Any]] = {}
    for (scope, selector, parameter), node in setting["bindings"].items():
        if is_equal(present["bindings"].get((scope, selector, parameter)), node):
            value = config._CONFIG[scope, selector][parameter]  # it may be the original of a withheld value
        else:
            value = _value_of(config, _name_of(scope, selector, parameter), node)
        table.setdefault((scope, selector), {})[parameter] = value
    config._CONFIG.clear()
    config._CONFIG.update(table)
    _put_constants(config._CONSTANTS, setting["constants"], present["constants"])
    config._CONFIG_IS_LOCKED = setting["is_locked"]


def _put_constants(table: Any, constants: dict[str, Stored], present: dict[str, Stored]) -> None:
    """Set the constants, and remove those of earlier jobs. The constants of this process's imports stay."""
    for name in present | constants:
        constant = constants.get(name)
        if is_equal(present.get(name), constant):  # it may be the original of a withheld value
            continue
        if constant:
            table[name] = _received[name] = constant[0]
        elif name in present and name in _received and _received.pop(name) is table[name]:
            table.pop(name)


_PRIVATE: Final = ("_CONFIG", "_CONSTANTS", "_CONFIG_IS_LOCKED")
SETTINGS.add(
    "gin.config",
    Setting(_NAME, _get, _put, affects_results=True),
    Needs("send the bindings of gin", [f"gin.config:{name}" for name in _PRIVATE]),
)
