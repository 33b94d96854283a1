"""The front end in IPython: parse `%%lakeshore` and `%lakeshore`, and call the product that a command needs.

`extension` registers the magics. ``submit`` continues in `lakeshore.notebook`, ``run`` in
`lakeshore.cell_jobs`, and most other commands in `lakeshore.operations`.
"""
