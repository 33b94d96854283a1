"""The pickle of a Keras model lacks some of the state that a job or a resumed `fit` needs."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    carried_calls=r"keras\.(src\.)?(config|backend|mixed_precision|dtype_policies)\.|.*set_random_seed",
    resumable_calls=r".*",
)
