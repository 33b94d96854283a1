"""Send the modules and files that a job needs to its worker, and bring back the files that it writes.

The submitter makes a `shipment` from a job's `mentions` and the rest of the `project`, without what is
`hidden`. Of all `named_paths`, `file_choice` takes only those that the user has written as paths.

The shipment is stored as a `manifest` and content. On a host, the `workspace` places
`host_copies` of the files, enters `job_imports`, and stops a job that uses `unsent_files`.
A durable kernel gets further files and modules on demand, through its `kernel_guard`.
What jobs and kernels write comes back in `chunks`, under the rules of `conflicts`.
The job of a personal token has `standby` files, for a worker that cannot use its directory.
On a host, the jobs of a sweep run in `own_folders`.
The guide's page "Code and files" states the rules.
"""
