"""The integration of scikit-learn."""

from lakeshore.integrations.base import Integration, Trait

INTEGRATION = Integration(
    traits={Trait.PICKLES_CHEAPLY}, carried_calls=r".*set_config", resumable_calls=r".*"
)
