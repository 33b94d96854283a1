"""An experiment of Comet reports to a service, so snapshots cannot save it and sweeps must not repeat it."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(traits={Trait.TRACKS_RUNS})
