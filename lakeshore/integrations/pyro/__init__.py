"""Pyro keeps a model's parameters in a global store, instead of in the user's variables."""

from typing import Final

from lakeshore.base.integrations.facts import Integration

PRIMITIVES: Final = "pyro.primitives"
"""The module with ``get_param_store``. A library for hydrodynamics is also imported as ``pyro``."""

INTEGRATION = Integration(
    carried_calls=r"pyro\.(primitives\.|util\.)?"
    r"((clear|get)_param_store|module|param|sample|factor|deterministic|set_rng_seed)$"
)
