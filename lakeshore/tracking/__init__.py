"""Record which files and other inputs running code uses. `cell_jobs.reuse` draws the conclusions."""
