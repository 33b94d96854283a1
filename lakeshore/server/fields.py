"""Request fields. One declaration both validates a request and describes it in the OpenAPI document.

    POLL = Fields(queue=name("The queue."), capacity=whole("Maximum number of jobs.", 1, 1000, default=1))

`POLL.read(body)` returns ``{"queue": ..., "capacity": ...}`` or raises a `ValueError` that names the field.
A field with a default may be absent or nil. Unknown fields are ignored. Bodies are msgpack, so a schema uses
``format: binary`` for bytes, which JSON does not have.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from lakeshore.planes import protocol
from lakeshore.planes.contract import LONGEST_SPAN, check_id, check_name, check_number, check_span

Schema = dict[str, Any]
Check = Callable[[Any, str], Any]
REQUIRED: Final[Any] = ...
_MOST_DIGITS: Final = 400


@dataclass(frozen=True, slots=True)
class Field:
    """One field of a request: the types that its value may have, and its JSON schema.

    `check` is called with the value and the field's name; it returns the value to use, or raises
    `ValueError`.
    """

    types: tuple[type, ...]
    schema: Schema
    check: Check = lambda value, name: value
    default: Any = REQUIRED

    def read(self, body: Mapping[str, Any], name: str) -> Any:
        """Return this field's value in a request body, or raise `ValueError`."""
        value = body.get(name)
        if value is None and self.default is not REQUIRED:
            return self.default
        if type(value) not in self.types:
            value = protocol.field(body, name, self.types)  # accepts subclasses, and raises otherwise
        return self.check(value, name)

    def read_text(self, text: str, name: str) -> Any:
        """Return this field's value from a URL query string, or raise `ValueError`."""
        if self.types != (int,):
            return self.check(text, name)
        if not text.removeprefix("-").isdecimal() or not text.isascii() or len(text) > _MOST_DIGITS:
            raise ValueError(f"{name}: expected an integer, got {text[:40]!r}")
        return self.check(int(text), name)

    @property
    def full_schema(self) -> Schema:
        """The field's schema, which allows null if the field is optional."""
        if self.default is REQUIRED:
            return self.schema
        schema = dict(self.schema)
        if "enum" in schema:
            schema["enum"] = [*schema["enum"], None]
        if "type" in schema:
            types = schema["type"]
            schema["type"] = [*(types if isinstance(types, list) else [types]), "null"]
        if isinstance(self.default, (str, int, float)):
            schema["default"] = self.default
        return schema


class Fields:
    """The fields of a map, by name."""

    def __init__(self, **fields: Field) -> None:
        self.fields = fields
        self._one_of: tuple[str, ...] = ()
        self._upgrade: Callable[[Mapping[str, Any]], Mapping[str, Any]] | None = None

    def needs_one_of(self, *names: str) -> Fields:
        """Require at least one of these optional fields, and return `self`."""
        self._one_of = names
        return self

    def upgraded_by(self, upgrade: Callable[[Mapping[str, Any]], Mapping[str, Any]]) -> Fields:
        """Convert the maps of legacy clients with `upgrade` before reading them, and return `self`."""
        self._upgrade = upgrade
        return self

    def read(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """Return the value of each field, or raise a `ValueError` that names the first invalid field."""
        if self._upgrade is not None:
            body = self._upgrade(body)
        values = {name: field.read(body, name) for name, field in self.fields.items()}
        if self._one_of and all(values[name] is None for name in self._one_of):
            raise ValueError(
                f"{self._one_of[0]}: a required field is missing. The request must include either "
                f"{' or '.join(self._one_of)}."
            )
        return values

    def read_query(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the value of each field in a URL's query, or raise `ValueError`."""
        return {
            name: field.read_text(query[name], name) if name in query else field.read({}, name)
            for name, field in self.fields.items()
        }

    @property
    def schema(self) -> Schema:
        """The schema of the map."""
        schema: Schema = {"type": "object"}
        if self.fields:
            schema["properties"] = {name: field.full_schema for name, field in self.fields.items()}
            schema["required"] = self.required
        if self._one_of:
            given = {"not": {"type": "null"}}
            schema["anyOf"] = [{"required": [name], "properties": {name: given}} for name in self._one_of]
        return schema

    @property
    def required(self) -> list[str]:
        """The names of the required fields."""
        return [name for name, field in self.fields.items() if field.default is REQUIRED]


def described(schema: Schema, *descriptions: str) -> Schema:
    """Return a schema with a description."""
    description = " ".join(filter(None, descriptions))
    return {**schema, "description": description} if description else schema


def anything(description: str = "") -> Field:
    """Return an optional field of any type."""
    return Field((object, bool), described({}, description), default=None)


def text(description: str = "", *, default: Any = REQUIRED) -> Field:
    """Return a field for a string."""
    return Field((str,), described({"type": "string"}, description), default=default)


def name(description: str = "", *, format: str = "name", default: Any = REQUIRED) -> Field:
    """Return a field for a short string, such as the name of a namespace, queue, worker, key or journal."""
    schema = {
        "type": "string",
        "format": format,
        "minLength": 1,
        "maxLength": 255,
        "pattern": r"^[^\u0000-\u001f\u007f-\u009f]{1,255}$",
    }
    rule = "1 to 255 bytes of UTF-8 without control characters."
    return Field((str,), described(schema, description, rule), check_name, default)


def invocation_id(description: str = "", *, default: Any = REQUIRED) -> Field:
    """Return a field for a job id."""
    schema = {"type": "string", "pattern": "^[A-Za-z0-9_-]{1,128}$"}
    return Field((str,), described(schema, description), check_id, default)


def data(description: str = "", *, default: Any = REQUIRED) -> Field:
    """Return a field for bytes."""
    return Field((bytes,), described({"type": "string", "format": "binary"}, description), default=default)


def flag(description: str = "", *, default: Any = REQUIRED) -> Field:
    """Return a field for a boolean."""
    return Field((bool,), described({"type": "boolean"}, description), default=default)


def whole(
    description: str = "", minimum: int | None = None, maximum: int | None = None, *, default: Any = REQUIRED
) -> Field:
    """Return a field for an integer with inclusive bounds."""
    schema: Schema = {"type": "integer"}
    schema |= {} if minimum is None else {"minimum": minimum}
    schema |= {} if maximum is None else {"maximum": maximum}

    def check(value: int, name: str) -> int:
        if (minimum is not None and value < minimum) or (maximum is not None and value > maximum):
            bounds = f">= {minimum:,}" if maximum is None else f"from {minimum or 0:,} to {maximum:,}"
            raise ValueError(f"{name}: expected an integer {bounds}, got {str(value)[:40]}")
        return value

    return Field((int,), described(schema, description), check, default)


def number(description: str = "", minimum: float | None = None, *, default: Any = REQUIRED) -> Field:
    """Return a field for a finite number."""
    schema: Schema = {"type": "number"} | ({} if minimum is None else {"minimum": minimum})

    def check(value: float, name: str) -> float:
        return check_number(value, name) if minimum is None else check_number(value, name, minimum=minimum)

    return Field((int, float), described(schema, description), check, default)


def seconds(description: str = "", *, default: Any = REQUIRED) -> Field:
    """Return a field for a non-negative duration, which may be infinite."""

    def check(value: float, name: str) -> float:
        if not value >= 0:
            raise ValueError(f"{name}: expected a number of seconds >= 0, got {value}")
        return float(value)

    return Field((int, float), described({"type": "number", "minimum": 0}, description), check, default)


def span(description: str = "", *, default: Any = REQUIRED) -> Field:
    """Return a field for a delay or a lease: a duration of at most ten years."""
    schema = {"type": "number", "minimum": 0, "maximum": LONGEST_SPAN}
    return Field((int, float), described(schema, description), check_span, default)


def choice(options: Sequence[str], description: str = "", *, default: Any = REQUIRED) -> Field:
    """Return a field for one of a fixed set of strings."""
    known = [str(option) for option in options]

    def check(value: str, name: str) -> str:
        if value not in known:
            wanted = " or ".join(filter(None, (", ".join(known[:-1]), known[-1])))
            raise ValueError(f"{name}: expected {wanted}, got {value[:40]!r}")
        return value

    return Field((str,), described({"enum": known}, description), check, default)


def nested(fields: Fields, description: str = "", *, default: Any = REQUIRED) -> Field:
    """Return a field for a nested map. With ``default={}``, an absent map gets its fields' defaults."""

    def check(value: Mapping[str, Any], name: str) -> dict[str, Any]:
        try:
            return fields.read(value)
        except ValueError as exc:
            raise ValueError(f"{name}.{exc}") from None

    return Field(
        (dict,), described(fields.schema, description), check, fields.read({}) if default == {} else default
    )


def several(
    item: Field,
    description: str = "",
    minimum: int = 0,
    maximum: int | None = None,
    *,
    default: Any = REQUIRED,
) -> Field:
    """Return a field for a list."""
    schema: Schema = {"type": "array", "items": item.full_schema}
    schema |= {"minItems": minimum} if minimum else {}
    schema |= {} if maximum is None else {"maxItems": maximum}

    def check(values: list[Any], name: str) -> list[Any]:
        if len(values) < minimum:
            raise ValueError(f"{name}: expected a list of length >= {minimum:,}, got length {len(values):,}")
        if maximum is not None and len(values) > maximum:
            raise ValueError(
                f"{name}: expected at most {maximum:,} items, got {len(values):,}. Send smaller batches."
            )
        return [item.read({f"{name}[{n}]": value}, f"{name}[{n}]") for n, value in enumerate(values)]

    return Field((list,), described(schema, description), check, default)


def row(**fields: Field) -> Field:
    """Return a field for a fixed-length list whose items are the given fields, in order."""
    schema = {
        "type": "array",
        "prefixItems": [field.full_schema for field in fields.values()],
        "minItems": len(fields),
        "maxItems": len(fields),
    }
    as_map = nested(Fields(**fields))

    def check(values: list[Any], name: str) -> tuple[Any, ...]:
        if len(values) != len(fields):
            raise ValueError(f"{name}: expected a list [{', '.join(fields)}], got length {len(values):,}")
        return tuple(as_map.check(dict(zip(fields, values, strict=True)), name).values())

    return Field((list,), schema, check)
