"""The connections of DuckDB cannot be pickled, and their data may exist only in memory."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(traits={Trait.IS_FILE_DATABASE, Trait.HAS_DEFAULT_DATABASE})
