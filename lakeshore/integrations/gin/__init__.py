"""gin-config."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    carried_calls=r"gin\.(config\.)?(parse_config|bind_parameter|clear_config|constant$|finalize|unlock_config)"
)
