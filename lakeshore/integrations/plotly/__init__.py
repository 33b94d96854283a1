"""The integration of Plotly."""
