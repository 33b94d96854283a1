"""Definitions that use the syntax and the types of each Python, with expressions that examine them."""

import sys
import textwrap
from typing import NamedTuple


class Case(NamedTuple):
    """`check` must have the same `repr` for a copy of what `code` defines. All names are distinct."""

    name: str
    minor: int
    code: str
    check: str


PRELUDE = """
import abc, dataclasses, enum, functools, inspect, sys, typing, pydantic
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Callable, ClassVar, NamedTuple, NotRequired, Protocol, TypedDict
from typing import get_type_hints as hints
def outcome(function, *arguments):
    try:
        return function(*arguments)
    except Exception as error:
        return type(error).__name__
def texts(owner):
    import annotationlib
    return annotationlib.get_annotations(owner, format=annotationlib.Format.STRING)
def references(owner):
    import annotationlib
    found = annotationlib.get_annotations(owner, format=annotationlib.Format.FORWARDREF)
    return {name: getattr(each, "__forward_arg__", None) for name, each in found.items()}
"""

_ALL = [
    Case("old_parameters", 11, """
        OldT = typing.TypeVar("OldT", bound=int, covariant=True)
        OldP = typing.ParamSpec("OldP")
        UserId = typing.NewType("UserId", int)
        class OldBox(typing.Generic[OldT]):
            def call(self, f: Callable[OldP, OldT], *args: OldP.args, **kwargs: OldP.kwargs) -> UserId: ...
        """, "OldBox.__parameters__[0] is OldT, OldT.__bound__, "
        "hints(OldBox.call)['args'].__origin__ is OldP"),
    Case("groups_and_patterns", 11, """
        LOW = 2
        def sort_out(value):
            try:
                match value:
                    case [first, *rest] if first > LOW:
                        raise ExceptionGroup("many", [KeyError(rest)])
                    case {"a": found, **others}:
                        kind = found, others
            except* KeyError as group:
                kind = group.exceptions[0].args
            return kind
        """, "sort_out([3, 4]), sort_out({'a': 1, 'b': 2})"),
    Case("nested_strings", 12, """
        WIDTH = 4
        def shown(row): return f"{f"{row["a"]:>{WIDTH}}"}|{"\\n".join(row)}"
        """, "shown({'a': 1})"),
    Case("recursive_alias", 12, """
        type Json = dict[str, Json] | list[Json] | int
        def size(value: Json) -> int: return len(value)
        """, "Json.__value__, Json.__module__, hints(size)['value'] is Json, "
        "Json.__value__.__args__[1].__args__[0] is Json"),
    Case("mutual_aliases", 12, """
        type Expr = int | Sum
        type Sum = tuple[Expr, Expr]
        Expr.__value__
        """, "Expr.__value__.__args__[1].__value__.__args__[0] is Expr"),
    Case("generic_alias", 12, """
        type Tree[T: Leaf, *Ts, **P] = T | list[Tree[T, *Ts, P]]
        class Leaf: pass
        type Pair[T] = tuple[T, T]
        IntPair = Pair[int]
        """, "Tree.__value__, Tree.__type_params__[0].__bound__ is Leaf, IntPair.__origin__ is Pair, "
        "Pair.__value__.__args__[0] is Pair.__type_params__[0]"),
    Case("failing_alias", 12, """
        type Broken = list[Undefined]
        def loose[T: Undefined, U: (int, Undefined)](x: T) -> Broken: return x
        """, "outcome(getattr, Broken, '__value__'), loose(1), [(outcome(getattr, each, '__bound__'), "
        "outcome(getattr, each, '__constraints__')) for each in loose.__type_params__]"),
    Case("evaluated_alias", 12, """
        aliases = []
        for item_type in (int, str):
            type Items = list[item_type | Items]
            Items.__value__
            aliases.append(Items)
        del item_type
        """, "[(each.__value__, each.__module__) for each in aliases]"),
    Case("generic_functions", 12, """
        def twice[**P, R](f: Callable[P, R]) -> Callable[P, R]:
            @functools.wraps(f)
            def wrapper(*args: P.args, **kwargs: P.kwargs) -> R: return 2 * f(*args, **kwargs)
            return wrapper
        @twice
        def first[T: (int, str)](items: list[T]) -> T: return items[0]
        def own[T](): return T
        """, "first([2]), twice.__type_params__, hints(first)['return'] is first.__type_params__[0], "
        "first.__type_params__[0].__constraints__, own() is own.__type_params__[0], "
        "own().__infer_variance__"),
    Case("generic_classes", 12, """
        class Shape[*Ts]:
            def join[U: Shape](self, other: U) -> tuple[*Ts, U]: return other
        class Ranked[T: Ranked](abc.ABC):
            type Key = tuple[T, Inner]
            Inner = bytes
        class Stack[T](list[T]): pass
        class Numbers(Stack[int]): pass
        shape = Shape[int, str]()
        """, "shape.__orig_class__, Shape.__parameters__ == Shape.__type_params__, hints(Shape.join), "
        "Ranked.__type_params__[0].__bound__ is Ranked, Ranked.Key.__value__, Numbers.__orig_bases__"),
    Case("generic_records", 12, """
        @dataclass(slots=True)
        class Crate[T]:
            item: T
        class Couple[T](NamedTuple):
            left: T
        class Page[T](TypedDict):
            items: list[T]
        @typing.runtime_checkable
        class Source[T](Protocol):
            def read(self) -> T: ...
        crate = Crate(Couple(1))
        """, "crate, hints(Crate)['item'] is Crate.__type_params__[0], hints(Couple), hints(Page), "
        "Page[int], "
        "isinstance(crate, Source), Source[int]"),
    Case("generic_models", 12, """
        type Nested = list[Nested] | int
        class Reply[T](pydantic.BaseModel):
            data: T
            extra: Nested = 0
        reply = Reply[int](data="1")
        """, "reply, Reply[float](data='2', extra=[['3']]), outcome(lambda: Reply[int](data='x'))"),
    Case("defaults", 13, """
        Plain = typing.TypeVar("Plain", default=int)
        class Slot[T: object = Later, **P = [str], *Ts = *tuple[int]]: pass
        class Later: pass
        type Maybe[T = Undefined] = T | None
        """, "Plain.__default__, [each.__default__ for each in Slot.__type_params__], "
        "outcome(getattr, Maybe.__type_params__[0], '__default__')"),
    Case("forward_dataclasses", 14, """
        @dataclass
        class Node:
            value: int
            next: Node | None = None
            children: list[Node] = field(default_factory=list)
            count: ClassVar[int] = 0
        @dataclass(slots=True, frozen=True)
        class Link:
            next: Link | None
            table: Undefined = None
        head = Node(1, Node(2))
        """, "head, hints(Node)['next'] == Node | None, texts(Node), dataclasses.replace(head, value=3), "
        "Link(Link(None)), references(Link), outcome(hints, Link), inspect.signature(Node), "
        "dataclasses.fields(Node)[1].type.__forward_arg__"),
    Case("forward_records", 14, """
        class Route(NamedTuple):
            rest: Route | None = None
        class Folder(TypedDict):
            parent: NotRequired[Folder]
        class Drive(Folder):
            owner: Undefined
        class Color(enum.Enum):
            _ignore_: list[str] = []
            RED: int = 1
            def other(self) -> Color: return self
        class Employee(pydantic.BaseModel):
            boss: Employee | None = None
            age: Annotated[int, pydantic.Field(gt=0)] = 1
        """, "Route(Route()), hints(Route), hints(Folder), references(Drive), Drive.__optional_keys__, "
        "hints(Color.other), Color.RED.other(), Employee(boss={'age': '2'}), "
        "outcome(lambda: Employee(age=0))"),
    Case("only_for_checkers", 14, """
        if TYPE_CHECKING:
            from pandas import DataFrame
        def rows(table: DataFrame, limit: int = 1) -> list[DataFrame]:
            count: DataFrame = limit
            return count
        def changed(x: int): pass
        changed.__annotations__["y"] = str
        """, "rows(None), texts(rows), references(rows), outcome(hints, rows), changed.__annotations__"),
    Case("decorated_methods", 14, """
        class Graph(abc.ABC):
            Weight = float
            if sys.version_info > (3,):
                size: Weight = 0
            @functools.lru_cache
            def depth(self, n: Weight) -> Graph: return n
            @functools.cached_property
            def total(self) -> Undefined: return 5
            @functools.singledispatchmethod
            def add(self, x: object) -> Graph: return "object"
            @add.register
            def _(self, x: int): return "int"
            @classmethod
            def new(cls) -> Graph: return cls()
        @functools.singledispatch
        def describe(x: Undefined): return "any"
        @describe.register
        def _describe(x: Graph): return "graph"
        """, "Graph.new().depth(2), Graph().total, Graph().add(1), hints(Graph.depth), hints(Graph), "
        "hints(Graph.new), describe(Graph()), describe(1)"),
    Case("annotation_from_data", 14, """
        def typed():
            import threading, types
            class Client:
                Row, lock = int, threading.Condition()
                def __reduce__(self): raise TypeError("connected")
            client = Client()
            def fetch(row: client.Row): return row
            return fetch
        fetch = typed()
        """, "hints(fetch)"),
    Case("templates", 14, """
        UNIT = "kg"
        weights = [1.5]
        label = t"{weights!r:>{len(UNIT)}} {UNIT}"
        def parse(text):
            try:
                return t"{int(text)} {UNIT}".values
            except ValueError, TypeError:
                return None
        """, "label, label.values[0] is weights, parse('1'), parse(None)"),
    Case("unpacking", 15, """
        def load(n): return [n, -n]
        def flat(ns): return [*load(n) for n in ns], {*load(n) for n in ns}, list(*load(n) for n in ns)
        merged = {**dict.fromkeys(load(n), n) for n in (1, 2)}
        """, "flat([1, 2]), merged"),
    Case("frozen_values", 15, """
        UNSET = sentinel("UNSET")
        NOTHING = sentinel("NOTHING", repr="<nothing>")
        layers = [1]
        options = frozendict(layers=layers, seed=UNSET)
        layers.append(options)
        def given(x: int | UNSET = UNSET): return x is not UNSET
        """, "options['layers'] is layers, layers[1] is options, given(), given(options['seed']), NOTHING, "
        "UNSET.__module__, hints(given)"),
    Case("lazy_imports", 15, """
        lazy from colorsys import rgb_to_hsv
        lazy import wsgiref.headers
        lazy import wsgiref.util
        lazy import xml.dom.minicompat as compat
        lazy from not_installed import Thing
        def hue(color, thing: Thing = None):
            return rgb_to_hsv(*color)[0] if color else Thing
        """, "hue((0, 1, 1)), outcome(hue, ()), wsgiref.headers.__name__, wsgiref.util.__name__, "
        "compat.__name__"),
]  # fmt: skip

CASES = [
    each._replace(code=textwrap.dedent(each.code)) for each in _ALL if sys.version_info >= (3, each.minor)
]
