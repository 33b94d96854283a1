"""Where a cell is: the statement that it runs, and the state of the functions, loops and blocks around it."""

from __future__ import annotations

import ast
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import BuiltinMethodType, FrameType
from typing import Any, Final, NotRequired, TypedDict

from lakeshore.analysis import function_copies
from lakeshore.analysis.closed_names import closed_names
from lakeshore.analysis.modules import is_users_module, namespace_of
from lakeshore.analysis.syntax import called_name, last_name
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cells import scripts
from lakeshore.cells.ending import generated_in
from lakeshore.cells.resume import flow
from lakeshore.cells.resume.bodies import Activation, Point, where
from lakeshore.cells.resume.flow import Flow
from lakeshore.cells.resume.loops.comprehensions import Comprehension, check_names
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.places import Place, Slot, Target
from lakeshore.cells.resume.started import inside
from lakeshore.cells.scripts import Script
from lakeshore.wire.parcel_records import Kind

ITERATOR: Final = "the iterator of the loop"
"""The beginning of the subject of an iterator."""
ITEMS: Final = "the items of the statement"
"""That of a loop within a statement."""
_NO_STATEMENT: Final = -1
_NAMESPACES: Final = ("__dict__", "globals", "locals", "vars")


class StoredFrame(TypedDict):
    """The cell or one of its running functions. Its values are in the snapshot's parcel.

    Attributes
    ----------
    statement : int
        The number of the statement that it runs, unless there is a `target`.
    target : list
        The fields of a `Target` that earlier releases do not know. They find no `statement`, and start again.
    is_in_call : bool
        Whether that statement has started, and is within a call.
    module : str or None
        The module of a function, or None for the notebook.
    slots, variables, cells : list of str
        The names of its slots, of its local variables, and of its variables that are in closures.
    """

    statement: int
    target: NotRequired[list[Any]]
    is_in_call: bool
    module: str | None
    slots: list[str]
    variables: list[str]
    cells: list[str]


@dataclass(slots=True)
class Position:
    """A position that is ready to be pickled.

    Attributes
    ----------
    frames : list of StoredFrame
        The cell, followed by the functions that it has called.
    values, subjects : dict
        The values of the frames, and what messages call each, by their names in a parcel.
    dispensable : set of str
        The variables that may be left out if they cannot be pickled, since their ``with`` blocks have ended.
    """

    frames: list[StoredFrame] = field(default_factory=list)
    values: dict[str, Any] = field(default_factory=dict)
    subjects: dict[str, str] = field(default_factory=dict)
    dispensable: set[str] = field(default_factory=set)

    def add(self, label: str, value: object, subject: str) -> None:
        """Add a value of the last frame."""
        name = _name_of(len(self.frames) - 1, label)
        self.values[name] = value
        self.subjects[name] = subject


def _name_of(index: int, label: str) -> str:
    return Kind.CELL.name_for(f"frame {index}:{label}")


def capture(flow: Flow, point: Point, namespace: dict[str, Any], *, is_in_call: bool = False) -> Position:
    """Return the position of this thread, which is before `point` or within its call."""
    points = [point]
    while (caller := points[0].body.caller) is not None:
        points.insert(0, caller.point)
    frames = flow.frames(sys._getframe())
    position = Position()
    for body, place in points:
        slots = [*place.slots, *(slot for slot in place.progress if slot.key in flow.held)]
        operands = [flow.held[slot.key] for slot in slots if slot.kind == "operand"]
        _check_aliases(operands, place.statement, where(body, place.statement.lineno))
        stored = _stored_frame(place, slots, is_in_call=is_in_call or body is not point.body)
        position.frames.append(stored)
        for slot in slots:
            _add_slot(position, slot, flow.held[slot.key], where(body, slot.line))
        closed = closed_names(body.rewritten.original, place.statement)
        if body.script is not None:
            _add_script(position, body.script, namespace)
        if body.original is None and (body.script is None or body.script.names is namespace):
            position.dispensable |= closed
            continue
        position.dispensable.update(_name_of(len(position.frames) - 1, name) for name in closed)
        if body.original is None:
            continue
        _add_home(position, frames[body].f_globals, namespace)
        position.add("the code", body.original, f"`{body.original.co_name}`")
        loops = [flow.held[slot.key] for slot in slots if slot.kind == "loop"]
        if loops:
            check_names(body.rewritten.original, function_copies.cells_of(flow.held[body.cells_key]))
        with function_copies.keeping_locals(flow.held.values()):
            _add_locals(position, frames[body], flow.held[body.cells_key], loops)
    return position


def _stored_frame(place: Place, slots: list[Slot], *, is_in_call: bool) -> StoredFrame:
    stored = StoredFrame(
        statement=place.number, is_in_call=is_in_call, module=None, slots=[], variables=[], cells=[]
    )
    if place.has_inner_calls or any(slot.kind == "entry" for slot in slots):
        stored["statement"] = _NO_STATEMENT
        stored["target"] = list(Target(place.number, is_in_call, place.call, place.has_inner_calls))
    return stored


def _add_script(position: Position, script: Script, namespace: dict[str, Any]) -> None:
    position.add("the script", script, f"`{script.label}`")
    if script.names is namespace:
        return
    generated = generated_in(script.names)
    for name, value in script.variables().items():
        if name in generated:
            continue
        position.frames[-1]["variables"].append(name)
        position.add(name, value, f"`{name}` in `{script.label}`")


def _add_home(position: Position, names: dict[str, Any], namespace: dict[str, Any]) -> None:
    """Record where the globals of the last frame's function are."""
    if names is namespace:
        return
    script = scripts.with_names(names)
    if script is None:
        position.frames[-1]["module"] = names["__name__"]
    else:
        position.add("the script", script, f"`{script.label}`")


def _add_slot(position: Position, slot: Slot, value: Any, line: str) -> None:
    subject = f"the statement at {line}"
    if slot.kind == "iterator":
        value = inside(value)
        subject = f"{ITERATOR} at {line}"
    elif slot.kind == "loop":
        subject = f"{ITEMS} at {line}"
    elif slot.kind == "manager":
        flow.check(value, line)
        subject = f"the `with` block at {line}"
    elif slot.kind == "entry":
        value = value.saved()
        subject = f"the call at {line}"
    position.frames[-1]["slots"].append(slot.name)
    position.add(slot.name, value, subject)


def _add_locals(position: Position, frame: FrameType, with_cells: Any, loops: list[Any]) -> None:
    stored = position.frames[-1]
    cells = function_copies.cells_of(with_cells)
    stored["cells"] += cells
    outermost = next((loop for loop in loops if isinstance(loop, Comprehension)), None)
    variables = outermost.locals_around(frame) if outermost else function_copies.locals_of(frame)
    stored["variables"] += [name for name in variables if name not in cells]
    for name, value in (variables | cells).items():
        position.add(name, value, f"`{name}` in `{frame.f_code.co_name}`")


def activations(
    frames: list[StoredFrame], values: Mapping[str, Any], namespace: dict[str, Any]
) -> list[Activation]:
    """Return what `Flow.resume` needs, given the loaded values of a snapshot's parcel."""
    return [_activation(stored, index, values, namespace) for index, stored in enumerate(frames)]


def _target_of(stored: StoredFrame) -> Target:
    if "target" in stored:
        return Target(*stored["target"])
    number = stored["statement"]
    has_started = stored["is_in_call"] or any(name.startswith(f"{number}.") for name in stored["slots"])
    return Target(number, stored["is_in_call"], has_inner_calls=not has_started)


def _activation(
    stored: StoredFrame, index: int, values: Mapping[str, Any], namespace: dict[str, Any]
) -> Activation:
    def chosen(labels: list[str]) -> dict[str, Any]:
        names = {label: _name_of(index, label) for label in labels}
        return {label: values[name] for label, name in names.items() if name in values}

    activation = Activation(_target_of(stored), chosen(stored["slots"]))
    code = values.get(_name_of(index, "the code"))
    script: Script | None = values.get(_name_of(index, "the script"))
    if code is None and script is not None:
        script.restore(chosen(stored["variables"]), namespace)
        activation.script = script
    if code is None:  # the cell itself, a script, or the code under `%time`
        return activation
    if script is not None:
        activation.names = script.names
    else:
        activation.names = namespace if stored["module"] is None else vars(sys.modules[stored["module"]])
    activation.definition = function_copies.definition_of(code, activation.names, may_yield=True)
    if activation.definition is None:
        raise CannotResume(f"`{code.co_name}` has been edited since the cell was saved")
    activation.variables = chosen(stored["variables"])
    activation.cells = chosen(stored["cells"])
    return activation


# An operand is pickled with the variables, so it stays a part of any variable that contains it. That does not
# hold for the parts of objects whose pickles have them in another form, or for the containers of libraries.
def _check_aliases(operands: Sequence[Any], statement: ast.stmt, line: str) -> None:
    """Raise `Obstacle` if an operand of a statement, or the owner of such a method, is an alias."""
    for operand in operands:
        owner = operand.__self__ if type(operand) is BuiltinMethodType else operand
        is_namespace = type(owner) is dict and _gets_namespace(statement)
        if is_namespace or type(owner) is memoryview or _is_row(owner) or _is_of_library(owner, statement):
            raise Obstacle(
                f"the statement at {line} holds a part of another object, which cannot be saved. Assign the "
                "result of its long call to a variable first"
            )


def _gets_namespace(statement: ast.stmt) -> bool:
    """Return whether a statement gets the dict of an object's attributes, other than to unpack it."""
    unpacked = {each.value for each in ast.walk(statement) if isinstance(each, ast.keyword) and not each.arg}
    for node in ast.walk(statement):
        name = called_name(node) if isinstance(node, ast.Call) else getattr(node, "attr", None)
        if name in _NAMESPACES and node not in unpacked:
            return True
    return False


def _is_row(value: Any) -> bool:
    """Return whether a value is a row of a structured array."""
    return registry.has_role(type(value), Role.SCALAR) and value.base is not None


def _is_of_library(value: object, statement: ast.stmt) -> bool:
    """Return whether a value is a library's global container that a statement names, such as `sys.path`."""
    if type(value) not in (dict, list, set):
        return False
    names = set(map(last_name, ast.walk(statement)))
    for module_name, module in sys.modules.copy().items():
        found = namespace_of(module)
        if any(found.get(name) is value for name in names) and not is_users_module(module_name):
            return True
    return False
