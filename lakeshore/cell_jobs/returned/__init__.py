"""Make the notebook's directory reflect what jobs have done to its counterpart on a connected host.

`delivery` decides what becomes of each local file when a job has finished, and `download` transfers files.
Large ones stay pending (see `lakeshore.shipping.returned`) until `needs` sees a statement use them, or
finds that it may. Meanwhile, a control plane is kept from deleting their jobs.
"""
