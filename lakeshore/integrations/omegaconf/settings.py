"""Hydra's resolvers and `HydraConfig`. ``${hydra:...}`` needs them even if a job never imports Hydra."""

from __future__ import annotations

import importlib
from typing import Any, Final

from lakeshore.base.integrations import libraries
from lakeshore.cells.settings.base import SETTINGS, Setting
from lakeshore.cells.settings.process_settings import is_equal, stored

_NAME: Final = "Hydra configuration"
_HOME: Final = "hydra.core.hydra_config"
_MISSING: Final = "???"
"""OmegaConf raises an error that names the key if code reads this value."""


def _sendable(name: str, value: Any) -> Any:
    if type(value) is dict:
        return {key: _sendable(str(key), item) for key, item in value.items()}
    if type(value) is list:
        return [_sendable(name, item) for item in value]
    is_interpolation = type(value) is str and value.startswith("${")
    return value if is_interpolation or stored(name, value) else _MISSING


def _get(omegaconf: Any) -> dict[str, Any] | None:
    """Return None if Hydra is not in use."""
    tools = omegaconf.OmegaConf
    home = libraries.loaded(_HOME)
    if home is None or not tools.has_resolver("hydra"):
        return None
    if not home.HydraConfig.initialized():
        return {}
    node = home.HydraConfig.get()
    whole = node._get_parent()  # the values of the node may refer to the rest of the configuration
    trees = {"hydra": tools.to_container(node), "whole": tools.to_container(whole)}
    return {**_sendable("", trees), "times": dict(tools.get_cache(whole).get("now", {}))}


def _put(omegaconf: Any, setting: dict[str, Any] | None) -> None:
    tools = omegaconf.OmegaConf
    if is_equal(_get(omegaconf), setting) or setting is None:
        return
    if not tools.has_resolver("hydra"):
        importlib.import_module("hydra.core.utils").setup_globals()
    instance = importlib.import_module(_HOME).HydraConfig.instance()
    if not setting:
        instance.cfg = None
        return
    whole = tools.create(setting["whole"], flags={"allow_objects": True})
    tools.get_cache(whole)["now"].update(setting["times"])
    instance.cfg = tools.create({"hydra": setting["hydra"]})
    tools.set_readonly(instance.cfg.hydra, True)
    instance.cfg.hydra._set_parent(whole)


SETTINGS.add("omegaconf", Setting(_NAME, _get, _put, affects_results=True))
