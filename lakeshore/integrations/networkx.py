"""The integration of NetworkX."""

from lakeshore.integrations.base import Integration

# Its functions act on graphs. They only seem to change the library, because each compiles on its first call.
INTEGRATION = Integration(carried_calls=r"networkx\.(?!config\b)")
