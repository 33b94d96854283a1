"""Calls such as ``data.mean()`` leave xarray's data unchanged, so they must not prevent reuse."""

from lakeshore.base.integrations.facts import FUNCTIONS_AND_METHODS, TABLE_CALLS, Integration

INTEGRATION = Integration(read_only={FUNCTIONS_AND_METHODS: TABLE_CALLS})
