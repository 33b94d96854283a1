"""The files of h5py cannot be pickled, and its compiled code opens them without an audit event."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r".*")
