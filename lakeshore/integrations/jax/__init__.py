"""A job needs JAX's options and registered pytrees, which no variable holds, and a host needs its plugin."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES},
    carried_calls=r"jax\.(_src\.)?config\.",
)
