"""The integration of MLflow."""
