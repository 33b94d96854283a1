"""Plotly's figures must reach the notebook from a job, which has no browser."""
