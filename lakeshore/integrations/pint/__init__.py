"""The integration of Pint."""
