"""The integration of mpmath."""
