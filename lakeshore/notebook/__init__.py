"""The queue in a notebook: `submit`, the live `panels`, and the workers that a kernel starts.

Nothing here imports `lakeshore.cell_jobs` or `lakeshore.kernel`.
"""
