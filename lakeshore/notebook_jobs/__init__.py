"""Whole notebooks as jobs: their parameters and files, the run of their cells, and the executed notebook."""
