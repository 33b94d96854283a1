"""The integration of ClearML."""

from lakeshore.integrations.base import Integration, Trait

INTEGRATION = Integration(traits={Trait.TRACKS_RUNS})
