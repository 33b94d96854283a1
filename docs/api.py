"""The reference of the Python API as Markdown, from the signatures and the numpy-style docstrings."""

from __future__ import annotations

import enum
import functools
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Iterator
from typing import Any

from members import INTERNAL, INTERNAL_PARAMETERS, PUBLIC

_SECTION = re.compile(r"^([A-Z][A-Za-z ]+)\n-{3,}\n", re.MULTILINE)
_LISTS = ("Parameters", "Other Parameters", "Attributes", "Returns", "Yields", "Raises", "Warns")
_CODE = re.compile(r"(``.+?``|`[^`]+`)", re.DOTALL)
_WIDTH = 100


class _Verbatim(str):
    """A part of a signature that is shown without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def api(*names: str) -> str:
    """Return a section for each of these names within the package."""
    parts = []
    for name in names:
        value = pkgutil.resolve_name(f"lakeshore.{name}")
        parts += _entry("###", f"lakeshore.{name}", value)
        # The methods of a class that the package does not export are no public names.
        if inspect.isclass(value) and "." not in name:
            for member in _public_members(name, value):
                parts += _entry("####", f"{name}.{member}", getattr(value, member))
    return "\n\n".join(filter(None, parts))


def _public_members(name: str, kind: type) -> list[str]:
    """Return the public members of a class. Exit if nobody has decided about one of its members."""
    public = PUBLIC.get(name, "").split()
    known = {*public, *INTERNAL.get(name, "").split()}
    if undecided := [f"{name}.{member}" for member in _members(kind) if member not in known]:
        raise SystemExit(f"Add {', '.join(undecided)} to PUBLIC or INTERNAL in docs/members.py")
    return public


def _members(kind: type) -> Iterator[str]:
    """Yield the members with a docstring, also of the bases among which the HTTP client is split."""
    is_client = kind.__name__ == "HttpDispatch"
    parts = [base for base in kind.__mro__ if is_client and base.__name__.startswith("Http")]
    for name in dict.fromkeys(name for owner in (kind, *parts) for name in vars(owner)):
        value = None if name.startswith("_") else getattr(kind, name)
        is_property = isinstance(value, (property, functools.cached_property))
        if (is_property or inspect.isroutine(value)) and inspect.getdoc(value):
            yield name


def _entry(level: str, title: str, value: Any) -> list[str]:
    return [f"{level} `{title}`", _declaration(title.rpartition(".")[2], value), *_docstring(value)]


def _declaration(name: str, value: Any) -> str:
    """Return the signature of a function or class, the bases of an exception, or the members of an enum."""
    if isinstance(value, enum.EnumType):
        return f"Members: {', '.join(f'`{member}`' for member in value.__members__)}."
    if inspect.isclass(value) and issubclass(value, BaseException):
        bases = ", ".join(f"`{base.__name__}`" for base in value.__bases__)
        code = f" Its code is `{value.code}`." if hasattr(value, "code") else ""
        return f"A subclass of {bases}.{code}"
    is_function = inspect.isroutine(value) and callable(value)  # unlike a `cached_property`
    if not (is_function or inspect.isclass(value)) or getattr(value, "_is_protocol", False):
        return ""
    signature = inspect.signature(value)
    hidden = {"self", *INTERNAL_PARAMETERS.get(name, "").split()}
    parameters = [_parameter(each) for each in signature.parameters.values() if each.name not in hidden]
    returned = signature.empty if inspect.isclass(value) else _annotation(signature.return_annotation)
    prefix = "await " if inspect.iscoroutinefunction(value) else ""
    text = f"{prefix}{name}{signature.replace(parameters=parameters, return_annotation=returned)}"
    if len(text) > _WIDTH:
        text = re.sub(r"(?:(?<=\()|(?<=,) )(?=\*|/|\w+:)", "\n    ", text)
    return f"```py\n{text}\n```"


def _annotation(given: Any) -> Any:
    given = getattr(given, "__forward_arg__", given)  # in a named tuple
    return _Verbatim(given) if isinstance(given, str) else given


def _parameter(parameter: inspect.Parameter) -> inspect.Parameter:
    default = parameter.default
    if default is not parameter.empty and repr(default).startswith("<"):  # it may have an address
        default = default.value if isinstance(default, enum.StrEnum) else _Verbatim("...")
    return parameter.replace(annotation=_annotation(parameter.annotation), default=default)


def _docstring(value: Any) -> Iterator[str]:
    summary, *sections = _SECTION.split(inspect.getdoc(value) or "")
    yield from _paragraphs(summary)
    for title, text in zip(sections[::2], sections[1::2], strict=True):
        yield f"**{title}**"
        if title in _LISTS:
            yield "\n".join(map(_item, re.split(r"\n+(?=\S)", text.strip())))
        else:
            yield from _paragraphs(text)


def _paragraphs(text: str) -> Iterator[str]:
    for paragraph in text.strip("\n").split("\n\n"):
        if paragraph.startswith((">>>", " ")):
            yield f"```text\n{textwrap.dedent(paragraph)}\n```"
        else:
            yield _inline(re.sub("::$", ":", paragraph))


def _item(text: str) -> str:
    head, _, description = text.partition("\n")
    name, _, kind = head.partition(" : ")
    label = f"`{name}` ({_inline(kind)})" if kind else f"`{name}`"
    return f"- {label}: {_inline(' '.join(description.split()))}".removesuffix(": ")


def _inline(text: str) -> str:
    parts = _CODE.split(text)
    parts[::2] = [part.replace("<", r"\<") for part in parts[::2]]
    parts[1::2] = [f"`{part.strip('`')}`" for part in parts[1::2]]
    return "".join(parts)
