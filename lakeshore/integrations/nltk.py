"""The integration of NLTK."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(resumable_calls=r"nltk\.download")
