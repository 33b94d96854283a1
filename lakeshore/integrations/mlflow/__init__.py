"""A resumed cell must continue its run of MLflow, and the jobs of a sweep must log to one store."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(
    traits={Trait.TRACKS_RUNS},
    resumable_calls=r"mlflow\.(log_|set_|start_run|end_run)",
    public_variables=["MLFLOW_TRACKING_URI", "MLFLOW_EXPERIMENT_ID"],
)
