"""The values of Abseil's flags. They may arrive before the job has imported the modules that define them."""

from __future__ import annotations

import functools
from typing import Any, Final

from lakeshore.analysis.modules import is_users_module, names_installed_module
from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.settings.base import SETTINGS, Setting
from lakeshore.cells.settings.configurations import CONFIGURATIONS, WITHHELD, Stored, refusal, stored
from lakeshore.cells.settings.process_settings import is_equal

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
        flag
        for module, defined in values.flags_by_module_dict().items()
        if names_installed_module(module) and not is_users_module(module)
        for flag in defined
    }
    chosen = (flag for flag in map(values.__getitem__, sorted(values)) if _is_chosen(flag, of_libraries))
    entries = {flag.name: (_stored(flag), flag.present, flag.using_default_value) for flag in chosen}
    return {"is_parsed": values.is_parsed(), "flags": entries}


def _is_chosen(flag: Any, of_libraries: set[Any]) -> bool:
    return flag not in of_libraries or not flag.using_default_value


def _put(flags: Any, setting: dict[str, Any]) -> None:
    values = flags.FLAGS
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
CONFIGURATIONS.add("absl.flags", _NAME)
