"""The integration of XGBoost."""
