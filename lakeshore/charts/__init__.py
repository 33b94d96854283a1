"""Plots, number formats and table columns that the notebook and the web page share."""
