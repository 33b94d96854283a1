"""The integration of Comet."""
