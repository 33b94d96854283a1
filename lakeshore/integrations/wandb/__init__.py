"""The integration of Weights & Biases."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(
    traits={Trait.LOGS_EACH_RUN, Trait.TRACKS_RUNS},
    resumable_calls=r".*",
    service_variables=["WANDB_SERVICE"],
)
