"""Which of the declared settings a call gets."""

from __future__ import annotations

import functools
from typing import Any, Final

from lakeshore.base.integrations import registry
from lakeshore.cells.call_settings.features import IN_CALLS, PER_THREAD
from lakeshore.cells.settings import process_settings
from lakeshore.cells.settings.base import SETTINGS, Setting

_OF_PYTHON: Final = {"decimal": "decimal context", "sys": "recursion limit"}


def modules() -> list[str]:
    """Return the modules that may have settings in this process."""
    return [*_OF_PYTHON, *(name for package in registry.imported() for name in _modules_of(package))]


@functools.cache
def _modules_of(package: str) -> list[str]:
    return list(SETTINGS.modules(package))


@functools.cache
def of_module(module: str) -> dict[str, Setting]:
    """Return the settings of a loaded module by name, without its random state and its counters."""
    if module in _OF_PYTHON:
        _, setting = process_settings.find(_OF_PYTHON[module])
        return {setting.name: setting}
    _modules_of(registry.package_of(module))  # it loads the integration
    declared = [*SETTINGS.for_module(module), *IN_CALLS.for_module(module)]
    generator = process_settings.generator_label(module)
    return {each.name: each for each in declared if each.is_sent and each.is_input and each.name != generator}


@functools.cache
def per_thread(module: str) -> dict[str, Setting]:
    """Return the parts of those settings that each thread has for itself."""
    whole = of_module(module)
    if module == "decimal":
        return {name: setting._replace(put=_put_own_decimal) for name, setting in whole.items()}
    return {each.name: each for each in PER_THREAD.for_module(module)}


def _put_own_decimal(decimal: Any, value: tuple[int, str]) -> None:
    context = decimal.getcontext().copy()  # a thread may have inherited the notebook's object
    context.prec, context.rounding = value
    decimal.setcontext(context)
