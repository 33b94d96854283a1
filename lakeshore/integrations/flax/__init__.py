"""The integration of Flax."""
