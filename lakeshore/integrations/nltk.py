"""The downloads of NLTK only write files, so a resumed cell need not repeat them."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r"nltk\.download")
