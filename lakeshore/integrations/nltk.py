"""The integration of NLTK."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r"nltk\.download")
