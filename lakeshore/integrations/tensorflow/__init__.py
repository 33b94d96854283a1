"""The integration of TensorFlow."""

from lakeshore.base.integrations.facts import EVERYWHERE, Integration, Trait

INTEGRATION = Integration(
    traits={Trait.USES_GPUS},
    carried_calls=r"tensorflow\.keras\.(src\.)?(config|backend|mixed_precision|dtype_policies)\.",
    read_only={EVERYWHERE: {"numpy"}},
)
