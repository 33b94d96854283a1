"""`%lakeshore` alone: the recent jobs of this notebook, with buttons to open, load and cancel them."""
