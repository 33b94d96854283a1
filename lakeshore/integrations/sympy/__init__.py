"""The integration of SymPy."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(untracked=r".*\.Dummy\._count", carried_calls=r".*init_printing")
