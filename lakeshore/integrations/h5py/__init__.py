"""The integration of h5py."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(resumable_calls=r".*")
