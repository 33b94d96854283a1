"""The pickle of a Keras model lacks some of the state that a job or a resumed `fit` needs."""

from lakeshore.base.integrations.facts import FUNCTIONS_AND_METHODS, Integration

INTEGRATION = Integration(
    carried_calls=r"keras\.(src\.)?(config|backend|mixed_precision|dtype_policies)\.|.*set_random_seed",
    resumable_calls=r".*",
    read_only={FUNCTIONS_AND_METHODS: {"numpy", "parameters", "named_parameters"}},
)
