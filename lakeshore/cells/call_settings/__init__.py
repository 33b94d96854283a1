"""Give a submitted call the settings and environment variables of its notebook.

Unlike a `run` cell, a call sends nothing back, gets no random state, and must not wait for libraries that it
does not use. Each setting is therefore pickled by itself, and applied once the job has imported its library.

`sender` reads the notebook, and `job` applies the result. Both use `records`, `variables`, `private_file` and
`log_handlers`. `steps` finds the imports and set-up statements that `replay` repeats.
`own_classes` connects the values of a configuration with the classes of the call.

A job with ranks does get the seeded generators, through `rank_seeds`.
"""
