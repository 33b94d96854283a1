"""The integration of scikit-learn."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(
    traits={Trait.PICKLES_CHEAPLY}, carried_calls=r".*set_config", resumable_calls=r".*"
)
