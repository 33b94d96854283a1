"""Bokeh draws in a notebook only after ``output_notebook()``, so jobs need the effect of that call."""
