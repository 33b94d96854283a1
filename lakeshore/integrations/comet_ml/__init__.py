"""The integration of Comet."""

from lakeshore.integrations.base import Integration, Trait

INTEGRATION = Integration(traits={Trait.TRACKS_RUNS})
