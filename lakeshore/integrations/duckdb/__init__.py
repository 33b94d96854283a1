"""The integration of DuckDB."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(traits={Trait.IS_FILE_DATABASE, Trait.HAS_DEFAULT_DATABASE})
