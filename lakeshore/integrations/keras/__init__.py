"""The integration of Keras."""

from lakeshore.base.integrations.facts import EVERYWHERE, Integration

INTEGRATION = Integration(
    carried_calls=r"keras\.(src\.)?(config|backend|mixed_precision|dtype_policies)\.|.*set_random_seed",
    resumable_calls=r".*",
    read_only={EVERYWHERE: {"numpy", "parameters", "named_parameters"}},
)
