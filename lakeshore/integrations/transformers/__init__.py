"""The integration of Transformers."""
