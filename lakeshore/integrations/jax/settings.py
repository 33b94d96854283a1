"""The options of JAX."""

import enum
import os
import re
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.settings import process_settings
from lakeshore.cells.settings.base import SETTINGS, Setting

_OF_ONE_MACHINE: Final = re.compile(r"platform|visible_devices|_dir$|_path$|_to$")
"""The options of JAX that choose hardware or name a directory."""


def _plain_options(jax: Any) -> dict[str, Any]:
    options = {}
    for name, value in jax.config.values.items():
        plain = value.value if isinstance(value, enum.Enum) else value
        if type(plain) in ATOMS:
            options[name] = plain
    return options


def _portable_options(jax: Any) -> dict[str, Any]:
    """Return the options in `jax.config`, apart from those that only make sense on this machine."""
    plain = _plain_options(jax)
    options = {}
    for name, value in jax.config.values.items():
        # Every machine has a CPU. JAX could not even load an array with a platform that is missing.
        chooses_cpu = value == "cpu" and name.upper() not in os.environ
        if _OF_ONE_MACHINE.search(name) and not chooses_cpu:
            continue
        if name in plain:
            options[name] = plain[name]
        elif name == "jax_default_device":
            with process_settings.reading_settings("default device of JAX"):
                options[name] = (value.platform, jax.devices(value.platform).index(value))
    return options


def _put_options(jax: Any, options: dict[str, Any]) -> None:
    """Apply options. One that cannot be changed does not affect the others."""
    known = jax.config.values
    now = known | _plain_options(jax) | _portable_options(jax)
    failed = []
    for name, value in options.items():
        if name not in known or value == now[name]:
            continue
        try:
            if type(value) is tuple:
                platform, index = value
                jax.config.update(name, jax.devices(platform)[index])
            else:
                jax.config.update(name, value)
        except (IndexError, RuntimeError, ValueError):  # a missing device, or JAX has already started
            failed.append(name)
    if failed:
        raise ValueError(f"{', '.join(failed)} cannot be changed in this process")


# Without ``jax_enable_x64``, for example, loading would round the arrays.
SETTINGS.add(
    "jax", Setting("JAX options", _portable_options, _put_options, affects_results=True, is_early=True)
)
SETTINGS.add("jax", Setting("JAX options", _plain_options, _put_options, is_sent=False))
