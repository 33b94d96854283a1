"""A resumed cell must continue its run of Weights & Biases, whose service ends with its process."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(
    traits={Trait.LOGS_EACH_RUN, Trait.TRACKS_RUNS},
    resumable_calls=r".*",
    service_variables=["WANDB_SERVICE"],
)
