"""The summary of torchinfo only inspects a model, so it must not prevent the reuse of a job."""

from lakeshore.base.integrations.facts import FUNCTIONS_ONLY, Integration

INTEGRATION = Integration(read_only={FUNCTIONS_ONLY: {"summary"}})
