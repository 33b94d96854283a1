"""The integration of joblib."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(helper_programs=r"\bloky\.backend\.")
