"""A notebook's cell as a job: its variables and surroundings travel to the worker, and its changes back.

Stored jobs refer to the modules of this package, and to their functions, by name.
"""
