"""`%lakeshore auto`: run every cell as a job, apart from what needs the kernel."""
