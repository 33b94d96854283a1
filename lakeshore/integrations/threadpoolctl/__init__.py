"""The integration of threadpoolctl."""
