"""The integration of Rich."""
