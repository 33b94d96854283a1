"""The integration of Optuna."""
