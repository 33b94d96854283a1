"""The integration of MLflow."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(
    resumable_calls=r"mlflow\.(log_|set_|start_run|end_run)",
    public_variables=["MLFLOW_TRACKING_URI", "MLFLOW_EXPERIMENT_ID"],
)
