"""Equal estimators of scikit-learn must have equal digests, and a resumed search must keep its fits."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(
    traits={Trait.PICKLES_CHEAPLY}, carried_calls=r".*set_config", resumable_calls=r".*"
)
