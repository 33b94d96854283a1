"""The integration of joblib."""
