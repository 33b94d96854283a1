"""The integration of Accelerate."""
