"""The integration of Keras."""
