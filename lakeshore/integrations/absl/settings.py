"""The values of Abseil's flags. They may arrive before the job has imported the modules that define them."""

from __future__ import annotations

import contextlib
import functools
import pickle
from collections.abc import Container
from typing import Any, Final

from lakeshore.analysis.modules import is_users_module, names_installed_module
from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.settings.base import SETTINGS, Setting
from lakeshore.cells.settings.process_settings import WITHHELD, Stored, import_all, is_equal, refusal, stored

_NAME: Final = "Abseil flags"
_UNSET: Final = object()


@functools.cache
def _stand_in_class(flags: Any) -> Any:
    class StandIn(flags.Flag):  # type: ignore[misc]
        """A flag that this process has not defined, or whose value was withheld. A definition may follow."""

        def __init__(self, name: str) -> None:
            parser, serializer = flags.ArgumentParser(), flags.ArgumentSerializer()
            super().__init__(parser, serializer, name, None, None, allow_override=True)
            self._value = _UNSET

        @property
        def value(self) -> Any:
            if self._value is _UNSET:
                raise refusal(f"the flag --{self.name}")
            return self._value

        @value.setter
        def value(self, value: Any) -> None:
            self._value = value

    return StandIn


def _stored(flag: Any) -> Stored:
    return WITHHELD if vars(flag).get("_value") is _UNSET else stored(flag.name, flag.value)


def _get(flags: Any) -> dict[str, Any]:
    """Return the flags that have been set, and all that the user has defined."""
    values = flags.FLAGS
    of_libraries = {
        flag: module
        for module, defined in values.flags_by_module_dict().items()
        if names_installed_module(module) and not is_users_module(module)
        for flag in defined
    }
    chosen = [flag for flag in map(values.__getitem__, sorted(values)) if _is_chosen(flag, of_libraries)]
    return {
        "is_parsed": values.is_parsed(),
        "flags": {flag.name: (_stored(flag), flag.present, flag.using_default_value) for flag in chosen},
        "modules": sorted({of_libraries[flag] for flag in chosen if flag in of_libraries}),
        "kinds": {flag.name: _kind_of(flag) for flag in chosen if flag not in of_libraries},
    }


def _kind_of(flag: Any) -> bytes | None:
    """Return how a flag is parsed. A script that resumes after its definitions may have yet to parse them."""
    with contextlib.suppress(Exception):  # the class of the flag or its parser may be the user's own
        return pickle.dumps((type(flag), flag.parser, flag.serializer, flag.boolean))
    return None


def _define(flags: Any, name: str, kind: bytes | None) -> None:
    """Define a flag without a default, unless its kind is unknown. A later definition may replace it."""
    with contextlib.suppress(Exception):  # as in `_kind_of`
        cls, parser, serializer, is_boolean = pickle.loads(kind or b"")  # noqa: S301 - a part of the job
        flag = cls.__new__(cls)
        flags.Flag.__init__(
            flag, parser, serializer, name, None, None, boolean=is_boolean, allow_override=True
        )
        flags.FLAGS[name] = flag


def _is_chosen(flag: Any, of_libraries: Container[Any]) -> bool:
    return flag not in of_libraries or not flag.using_default_value


def _put(flags: Any, setting: dict[str, Any]) -> None:
    values = flags.FLAGS
    import_all(setting["modules"])  # a library expects its flags to have its own classes
    for name, kind in setting["kinds"].items():
        if name not in values and setting["flags"][name][0]:
            _define(flags, name, kind)
    present = _get(flags)["flags"]
    for name in present.keys() - setting["flags"].keys():
        values[name].unparse()
    for name, entry in setting["flags"].items():
        if not is_equal(present.get(name), entry):  # an equal one may be the original of a withheld value
            _put_flag(flags, name, *entry)
    vars(values)["__flags_parsed"] = setting["is_parsed"]


def _put_flag(flags: Any, name: str, value: Stored, n_present: int, is_default: bool) -> None:
    values = flags.FLAGS
    if name not in values or not (value or is_default):
        if name in values:
            delattr(values, name)
        values[name] = _stand_in_class(flags)(name)
    flag = values[name]
    if value:
        (flag.value,) = value
    elif type(flag) is not _stand_in_class(flags):  # the definition in this process has computed the default
        flag.unparse()
    flag.present = n_present
    flag.using_default_value = is_default


SETTINGS.add(
    "absl.flags",
    Setting(_NAME, _get, _put, affects_results=True),
    Needs("send the flags of Abseil", ["absl.flags:FLAGS.flags_by_module_dict"]),
)
