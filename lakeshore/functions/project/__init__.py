"""The modules, settings and environment that a submitted call gets from its submitter."""
