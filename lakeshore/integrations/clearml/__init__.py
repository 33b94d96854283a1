"""The integration of ClearML."""
