"""The integration of Datasets."""
