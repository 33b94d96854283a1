"""Refuse values that can be pickled, but that would load without a part of their state or meaning."""

from __future__ import annotations

import gc
import re
from collections.abc import Iterable, Sequence
from typing import Any, Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.caches import items_in
from lakeshore.analysis.parts import CACHED_FUNCTION
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.base.integrations import libraries
from lakeshore.cells import arrays
from lakeshore.cells.ending import variables_in
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.reducers import MODELS, REDUCERS
from lakeshore.cells.resume.aspects import Aspect
from lakeshore.cells.resume.features import CLASSES, SUPPORT, Usage
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.process.user_code import Code, UserCode, ignoring_errors, is_users, layers_of
from lakeshore.functions.capture import type_name
from lakeshore.functions.completions import Inspection

_PICKLING_METHODS: Final = ("__getstate__", "__reduce__", "__reduce_ex__")
_UNREPEATABLE: Final = re.compile(
    r"rand|^(sample|choices?|shuffle|permutation|normal|uniform|gauss|integers|bernoulli|multinomial|next)_?$"
    r"|^(time|now|uuid\d)$"
)
"""Names that suggest that a function returns something else when it is called again."""
_EXAMINED_PER_CLASS: Final = 100


class Omissions(Aspect):
    """Incomplete pickles, the results that `functools.lru_cache` keeps, and the results of `id`."""

    def check(self, objects: Sequence[Any]) -> None:
        """Raise `Obstacle` for the first omission."""
        check_pickles(objects)
        code = UserCode.of_cell(self.session)
        check_caches(code.caches)
        if any("id" in bytecode.globals_read(each.code) and "id" not in each.names for each in code.codes):
            self._check_ids(objects)

    def _check_ids(self, objects: Sequence[Any]) -> None:
        ids = set(map(id, objects))
        numbers = list(variables_in(self.session.namespace).values())
        for obj in objects:
            if issubclass(type(obj), (dict, set, list)):
                numbers += gc.get_referents(obj)
        if any(type(number) is int and number in ids for number in numbers):
            raise Obstacle(
                "a variable contains the `id()` of an object, which is different in another process. Use the "
                "object itself or its name instead"
            )


def has_graph(objects: Iterable[Any]) -> bool:
    """Return whether one of the objects has a graph for computing gradients, which no pickle contains."""
    tests = [support.has_graph for support in SUPPORT.active() if support.has_graph]
    listed = list(objects) if tests else []
    return any(test(listed) for test in tests)


def check_pickles(objects: Iterable[Any]) -> None:
    """Raise `Obstacle` if the pickle of an object omits a part of its state."""
    by_class: dict[int, list[Any]] = {}  # by `id`, since a metaclass may make a class unhashable
    structured = (passes.current() or passes.Pass()).structured
    for obj in objects:
        if id(obj) not in structured:
            by_class.setdefault(id(type(obj)), []).append(obj)
    for instances in by_class.values():
        passes.step()
        _check_class(instances)


def _check_class(instances: list[Any]) -> None:
    """Check some instances of one class."""
    kind = type(instances[0])
    # https://gymnasium.farama.org/api/utils/#gymnasium.utils.EzPickle
    if any(base.__name__ == "EzPickle" for base in kind.__mro__):
        inspection = Inspection()
        if all(map(inspection.add, instances)) and not inspection.labels:
            return
        raise Obstacle(
            f"the pickle of a {type_name(instances[0])} lacks the state of its simulation. Create "
            "the environment within the loop, and delete it after each episode"
        )
    methods = [vars(base).get(name) for base in kind.__mro__[:-1] for name in _PICKLING_METHODS]
    methods = [method for method in methods if method is not None]
    if not methods or issubclass(kind, type):
        return
    if REDUCERS.for_class(kind) and not MODELS.for_class(kind):  # its own pickle is not used
        return
    # Libraries omit many caches that they compute again, but a generator cannot be.
    matters = _is_data if any(map(is_users, methods)) else _is_generator
    for obj in instances[:_EXAMINED_PER_CLASS]:
        attributes = {name: value for name, value in libraries.attributes_of(obj).items() if matters(value)}
        omitted = _omitted(obj, attributes) if attributes else []
        if omitted:
            raise Obstacle(
                f"the pickle of a {type_name(obj)} omits its attribute `{omitted[0]}`. Make the class pickle "
                "it, or use `run.checkpoint`"
            )


def _is_generator(value: object) -> bool:
    return libraries.is_instance(value, "random", "Random") or CLASSES.for_class(type(value)) is Usage.RANDOM


def _is_data(value: object) -> bool:
    if type(value) in PLAIN_TYPES:
        return bool(value)
    return arrays.is_array(value) or arrays.is_tensor(value) or _is_generator(value)


def _omitted(obj: Any, attributes: dict[str, Any]) -> list[str]:
    """Return the attributes that an object's pickle has neither by name nor as they are."""
    with ignoring_errors():  # then it was pickled in another way
        reduced = obj.__reduce_ex__(5)
        if isinstance(reduced, str) or reduced[0] is getattr:  # it is pickled by its name
            return []
        arguments = reduced[1]
        state = reduced[2] if len(reduced) > 2 else None
        if type(state) is not dict and state is not None:  # a format of its own, which may have anything
            return []
        named = state or {}
        kept = set(map(id, (*arguments, *named.values())))
        # It may store an attribute in another form, as `self.rng.getstate()` under a new name.
        if not named.keys() <= vars(obj).keys():
            return []
        return [name for name, value in attributes.items() if id(value) not in kept and not _has(named, name)]
    return []


def _has(state: dict[str, Any], name: str) -> bool:
    value = state.get(name)
    return bool(value) if type(value) in PLAIN_TYPES else True


def check_caches(objects: Iterable[Any]) -> None:
    """Apply `check_cache` to the user's cached functions among some objects."""
    for cached in (each for each in objects if type(each) is CACHED_FUNCTION and is_users(each)):
        check_cache(cached)


def check_cache(cached: Any) -> None:
    """Check that a cached function would compute the same results again, and that they cannot be modified."""
    if not cached.cache_info().currsize:
        return
    functions = [layer for layer in layers_of(cached) if hasattr(layer, "__code__")]
    code = UserCode([Code(function.__code__, function.__globals__) for function in functions])
    if any(map(_UNREPEATABLE.search, code.identifiers)) or any(
        _may_change(each) for _, each in items_in(cached)
    ):
        raise Obstacle(
            f"the results that `lru_cache` keeps for `{cached.__name__}` cannot be saved, and may differ if "
            "they are computed again. Keep them in a dict instead"
        )


def _may_change(result: Any) -> bool:
    """Return whether a result is of a kind that code usually modifies, such as a list or a model."""
    if type(result) is tuple:
        return any(map(_may_change, result))
    if arrays.is_tensor(result):
        return bool(result.requires_grad)
    if type(result) in ATOMS or arrays.is_array(result):
        return False
    return CLASSES.for_class(type(result)) is not Usage.CONSTANT
