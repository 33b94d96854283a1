"""The integration of LightGBM."""
