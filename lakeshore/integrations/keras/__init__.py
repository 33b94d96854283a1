"""The integration of Keras."""

from lakeshore.integrations.base import Integration
from lakeshore.integrations.method_names import EVERYWHERE

INTEGRATION = Integration(
    carried_calls=r"keras\.(src\.)?(config|backend|mixed_precision|dtype_policies)\.|.*set_random_seed",
    resumable_calls=r".*",
    read_only={EVERYWHERE: {"numpy", "parameters", "named_parameters"}},
)
