"""Make the notebook's directory reflect what jobs have done to its counterpart on a connected host.

`delivery` decides what becomes of each local file when a job has finished, and `download` transfers files.
Large ones stay pending (see `lakeshore.shipping.returned`) until `needs` sees a statement use them, or
`mentions` finds that it may. Meanwhile, `holding` keeps a control plane from deleting their jobs.
"""
