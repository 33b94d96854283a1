"""Send the modules and files that a job needs to its worker, and bring back the files that it writes."""
