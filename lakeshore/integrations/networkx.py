"""The calls of NetworkX must not be mistaken for set-up that a job would have to repeat."""

from lakeshore.base.integrations.facts import Integration

# Its functions act on graphs. They only seem to change the library, because each compiles on its first call.
INTEGRATION = Integration(carried_calls=r"networkx\.(?!config\b)")
