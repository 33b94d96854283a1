"""Flax keeps a registry of serializable classes, which the pickle of a class does not include."""
