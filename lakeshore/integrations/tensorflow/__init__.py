"""The integration of TensorFlow."""

from lakeshore.integrations.base import Integration, Trait
from lakeshore.integrations.method_names import EVERYWHERE

INTEGRATION = Integration(
    traits={Trait.USES_GPUS},
    carried_calls=r"tensorflow\.keras\.(src\.)?(config|backend|mixed_precision|dtype_policies)\.",
    read_only={EVERYWHERE: {"numpy"}},
)
