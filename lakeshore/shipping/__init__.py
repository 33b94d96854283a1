"""Send the modules and files that a job needs to its worker, and bring back the files that it writes.

The submitter makes a `shipment` from a job's `mentions` and `named_paths`, without what is `hidden`. It is
stored as a `manifest`. On a host, the `workspace` places `host_copies` of the files and enters `job_imports`.
The guide's page "Code and files" states the rules.
"""
