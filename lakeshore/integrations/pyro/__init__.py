"""Pyro keeps a model's parameters in a global store, instead of in the user's variables."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    untracked=r"pyro\.(primitives\.)?get_param_store",  # repeating a change would alter the restored store
    carried_calls=r"pyro\.(primitives\.|util\.)?"
    r"((clear|get)_param_store|module|param|sample|factor|deterministic|set_rng_seed)$",
)
