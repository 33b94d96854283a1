"""The modules that every product uses. They know nothing of jobs, planes or notebooks."""
