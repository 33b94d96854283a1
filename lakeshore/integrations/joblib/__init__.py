"""The pools of joblib outlive a job, and a resumed cell must not repeat their finished tasks."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(helper_programs=r"\bloky\.backend\.")
