"""The worker's side of the child processes in which jobs run. The other side is `lakeshore.worker.child`."""
