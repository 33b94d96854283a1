"""The integration of joblib."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(helper_programs=r"\bloky\.backend\.")
