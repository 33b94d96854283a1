"""Hydra starts the user's function with a configuration, in an output directory of its own."""

from lakeshore.base.integrations.facts import Integration

# `HydraConfig` travels as a setting of OmegaConf.
INTEGRATION = Integration(carried_calls=r"hydra\.core\.hydra_config\.HydraConfig\b")
