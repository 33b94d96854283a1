"""The integration of ClearML."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(traits={Trait.TRACKS_RUNS})
