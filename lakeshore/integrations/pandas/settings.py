"""The options of pandas."""

import contextlib
import warnings
from collections.abc import Iterator
from typing import Any, Final

from lakeshore.cells.settings.base import SETTINGS, Setting
from lakeshore.cells.settings.process_settings import is_equal

_BY_FRONT_END: Final = "display.max_columns"
"""The default of this option differs between a terminal and a kernel."""


def _get_options(pandas: Any) -> dict[str, Any]:
    with contextlib.suppress(AttributeError):  # only private names tell the defaults
        return _changed_options(pandas)
    with warnings.catch_warnings(action="ignore"):  # some options are deprecated
        return dict(_all_options(pandas.options, ""))


def _all_options(group: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    for name in dir(group):
        value = getattr(group, name)
        if type(value) is type(group):
            yield from _all_options(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _changed_options(pandas: Any) -> dict[str, Any]:
    options = {}
    config = pandas._config.config
    for key, option in config._registered_options.items():
        value = config._global_config
        for part in key.split("."):
            value = value[part]
        if key == _BY_FRONT_END or not is_equal(value, option.defval):
            options[key] = value
    return options


def _put_options(pandas: Any, options: dict[str, Any]) -> None:
    for key in _get_options(pandas).keys() - options.keys():
        pandas.reset_option(key)
    for key, value in options.items():
        if not is_equal(value, pandas.get_option(key)):
            pandas.set_option(key, value)


SETTINGS.add("pandas", Setting("pandas options", _get_options, _put_options))
