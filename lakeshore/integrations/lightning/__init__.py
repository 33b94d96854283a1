"""The integration of Lightning."""
