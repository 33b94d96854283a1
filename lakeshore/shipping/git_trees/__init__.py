"""Send code with a job: pack a git work tree into an archive, and put it on the worker's import path."""
