"""The integration of xarray."""
