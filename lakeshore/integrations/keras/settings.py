"""The configuration and the global state of Keras."""

import collections
from typing import Any, Final

from lakeshore.cells.settings import process_settings
from lakeshore.cells.settings.base import SETTINGS, Setting

_OPTIONS: Final = (
    "floatx", "epsilon", "image_data_format", "max_epochs", "max_steps_per_epoch", "x64_mode",
)  # fmt: skip
"""Functions of `keras.config` that have a setter. Older versions have only the first three."""
_GLOBALS: Final = (
    "flash_attention", "global_random_seed", "interactive_logging", "safe_mode_saving", "traceback_filtering",
)  # fmt: skip
"""Names in ``keras/src/backend/common/global_state.py``."""


def _global_state(keras: Any) -> Any:
    return keras.src.backend.common.global_state


def _get_config(keras: Any) -> dict[str, Any]:
    """Return the configuration of Keras."""
    options: dict[str, Any] = {
        name: getattr(keras.config, name) for name in _OPTIONS if name in dir(keras.config)
    }
    readers = {
        "backend": keras.config.backend,
        "options": lambda: process_settings.read_each("Keras", options),
        "policy": lambda: _policy_name(keras),
        "globals": lambda: {name: _global_state(keras).get_global_attribute(name) for name in _GLOBALS},
    }
    return process_settings.read_each("Keras", readers)


def _policy_name(keras: Any) -> str:
    try:
        policy = _global_state(keras).get_global_attribute("dtype_policy")
    except AttributeError:
        # This is the second choice, as it creates the policy, which then no longer follows `set_floatx`.
        policy = keras.config.dtype_policy()
    return str(keras.config.floatx() if policy is None else policy.name)


def _put_config(keras: Any, value: dict[str, Any]) -> None:
    """Apply the result of `_get_config`."""
    now = _get_config(keras)
    for name, option in value["options"].items():
        if option != now["options"].get(name, option):
            getattr(keras.config, f"set_{name}")(option)
    if "policy" in value and value["policy"] != _policy_name(keras):
        keras.config.set_dtype_policy(value["policy"])
    for name, option in value.get("globals", {}).items():
        _global_state(keras).set_global_attribute(name, option)
    if value["backend"] != now["backend"]:
        raise ValueError(
            f"the backend is {now['backend']} here, and not {value['backend']}. Set KERAS_BACKEND before "
            "importing Keras, and run `%lakeshore release`"
        )


def _get_counters(keras: Any) -> tuple[dict[str, int], list[int] | None]:
    """Return the counters for the names of layers, and the state of the global seed generator."""
    state = _global_state(keras)
    names = dict(state.get_global_attribute("object_name_uids") or {})
    generator = state.get_global_attribute("global_seed_generator")
    return names, None if generator is None else generator.state.numpy().tolist()


def _put_counters(keras: Any, value: tuple[dict[str, int], list[int] | None]) -> None:
    """Apply the result of `_get_counters`."""
    names, seeds = value
    generator = None
    if seeds is not None:
        generator = keras.random.SeedGenerator(0)  # without a seed, it would draw from `random`
        generator.state.assign(seeds)
    state = _global_state(keras)
    state.set_global_attribute("global_seed_generator", generator)
    state.set_global_attribute("object_name_uids", collections.defaultdict(int, names))


SETTINGS.add(
    "keras", Setting("Keras settings", _get_config, _put_config, affects_results=True, is_early=True)
)
SETTINGS.add("keras", Setting("counters of Keras", _get_counters, _put_counters, is_input=False))
for _setting in (
    Setting("Keras float type", lambda m: m.config.floatx(), lambda m, v: m.config.set_floatx(v)),
    Setting("Keras epsilon", lambda m: m.config.epsilon(), lambda m, v: m.config.set_epsilon(v)),
    Setting(
        "Keras image format",
        lambda m: m.config.image_data_format(),
        lambda m, v: m.config.set_image_data_format(v),
    ),
):
    SETTINGS.add("keras", _setting._replace(is_sent=False))
