"""Replace attributes of other libraries reversibly.

A patch is a convenience, and the objects that it touches belong to other code, which may have changed or
replaced them. A patch that fails is therefore reported and skipped. It never stops a worker, a kernel, a
job or an import.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from types import MethodDescriptorType, MethodType
from typing import Any, Final, Generic, NamedTuple, TypeVar

T = TypeVar("T")
RunCode = Callable[..., Awaitable[Any]]
"""The ``run_code`` method of a shell, which several patches wrap."""

_MARK: Final = "_lakeshore_patch"
_MISSING: Final = object()

_log = logging.getLogger("lakeshore")
_reported: set[str] = set()


@contextlib.contextmanager
def tolerating(action: str) -> Iterator[None]:
    """Log an error in the block as the warning "could not `action`", and continue after the block."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - another library's object may raise anything
        _report(action, error)


def _report(action: str, error: Exception) -> None:
    """Log a failure once per process, since the same action is tried again for every job."""
    if action not in _reported:
        _reported.add(action)
        _log.warning("lakeshore could not %s, and continues without: %r", action, error)


def report_once(message: str) -> None:
    """Log a warning, unless this process has already logged it."""
    if message not in _reported:
        _reported.add(message)
        _log.warning("%s", message)


@dataclass(slots=True, eq=False, repr=False)
class _Site:
    """An attribute to replace: the arguments of `Patches.add`, and the latest replacement."""

    owner: Callable[[], Any]
    name: str
    replace: Callable[[Any], Any]
    create: bool
    on_top: bool
    replacement: object = None


class _Mark(NamedTuple):
    """What a replacement records about itself."""

    id: int  # wrappers of a replacement copy or forward its attributes, but have another id
    original: Any


class Patches(contextlib.AbstractContextManager["Patches"]):
    """A set of replaced attributes of other libraries' modules and objects, which can all be restored.

    As a context manager, it restores them after the block.
    """

    def __init__(self) -> None:
        self._sites: list[_Site] = []
        self._replaced: dict[tuple[int, str], Any] = {}  # the owners, by their id and the attribute's name

    def __exit__(self, *error: object) -> None:
        self.restore()

    def add(
        self,
        owner: Callable[[], Any],
        name: str,
        replace: Callable[[Any], Any],
        *,
        create: bool = False,
        on_top: bool = False,
    ) -> None:
        """Replace an attribute immediately, and again at each `renew`.

        Parameters
        ----------
        owner : callable
            Returns the object that has the attribute, or None if there is none.
        replace : callable
            Receives the current value and returns its replacement, or the same value to leave it unchanged.
        create : bool
            Set the attribute only if it does not exist, instead of only if it does.
        on_top : bool
            Replace the attribute even if another set has replaced it. Restoring either set restores both.
        """
        site = _Site(owner, name, replace, create, on_top)
        self._sites.append(site)
        self._try(site)

    def renew(self) -> None:
        """Replace attributes again that other code has overwritten, as a kernel does for each cell."""
        for site in self._sites:
            self._try(site)

    def _try(self, site: _Site) -> None:
        try:  # not `tolerating`, which is too slow for every site of every job
            owner = site.owner()
            found = getattr(owner, site.name, _MISSING)
            if site.replacement is None or found is not site.replacement:
                self._apply(site, owner, found)
        except Exception as error:  # noqa: BLE001 - as there
            _report(f"patch `{site.name}`", error)

    def _apply(self, site: _Site, owner: Any, found: Any) -> None:
        is_missing = found is _MISSING
        if owner is None or is_missing != site.create:
            return
        may_wrap_ours = site.on_top and (id(owner), site.name) not in self._replaced
        if _mark_of(found) is not None and not may_wrap_ours:
            return
        replacement = site.replace(found)
        if replacement is found:
            return
        vars(replacement)[_MARK] = _Mark(id(replacement), found)
        self._replaced[id(owner), site.name] = owner
        setattr(owner, site.name, replacement)
        site.replacement = replacement

    def restore(self) -> None:
        """Restore the original of each replacement that is still in place, and forget all patches.

        A replacement that other code has wrapped stays inside that wrapper.
        """
        for (_, name), owner in list(self._replaced.items()):
            with tolerating(f"restore `{name}`"):
                _restore(owner, name)
        for site in self._sites:  # other code may have copied a replacement, as a kernel does with `input`
            with contextlib.suppress(Exception):  # it was reported when the patch was applied, or above
                _restore(site.owner(), site.name)
        self._sites = []
        self._replaced = {}


def _restore(owner: Any, name: str) -> None:
    value = getattr(owner, name, _MISSING)
    original = value
    while (mark := _mark_of(original)) is not None:
        original = mark.original
    if original is value:
        return
    is_of_class = type(original) is MethodType and original.__self__ is owner
    bases = getattr(owner, "__bases__", ())
    is_inherited = type(original) is MethodDescriptorType and original.__objclass__ in bases
    if original is _MISSING or is_of_class or is_inherited:
        delattr(owner, name)  # this uncovers the method of its class, if there is one
    else:
        setattr(owner, name, original)


def _mark_of(value: object) -> _Mark | None:
    """Return the mark of a replacement, or None for any other object."""
    try:
        mark = value.__dict__.get(_MARK)
    except Exception:  # noqa: BLE001 - a proxy may raise anything, and no replacement does
        return None
    if type(mark) is _Mark and mark.id == id(value):
        return mark
    return None


class Wrapper:
    """The base of a function's replacement that user code may keep, and so send to another process.

    It is pickled as its `public_name`, such as ``"os:mkdir"``, which means that process's own function.
    """

    __call__: Callable[..., Any]
    __wrapped__: Callable[..., Any]

    def __init__(self, original: Callable[..., Any], public_name: str) -> None:
        functools.update_wrapper(self, original)
        self._public_name = public_name

    def __reduce__(self) -> Any:
        import pkgutil  # few processes need it

        return pkgutil.resolve_name, (self._public_name,)


@contextlib.contextmanager
def replaced(obj: object, **values: Any) -> Iterator[None]:
    """Give an object other attributes in the block, bypassing its ``__setattr__``."""
    attributes = vars(obj)
    before = {name: attributes[name] for name in values if name in attributes}
    attributes.update(values)
    try:
        yield
    finally:
        attributes.update(before)
        for name in values.keys() - before.keys():
            attributes.pop(name, None)


class Assigned(Generic[T]):
    """Gives a context variable a value within a block."""

    def __init__(self, variable: ContextVar[T], value: T) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._token = self._variable.set(self._value)

    def __exit__(self, *error: object) -> None:
        self._variable.reset(self._token)
