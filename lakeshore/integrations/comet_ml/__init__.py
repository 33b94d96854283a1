"""The integration of Comet."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(traits={Trait.TRACKS_RUNS})
