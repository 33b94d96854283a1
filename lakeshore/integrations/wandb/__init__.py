"""The integration of Weights & Biases."""
