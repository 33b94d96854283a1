"""Turn a notebook's state into bytes and back, for `submit`, `run` and the durable kernel.

All three products use these parts:

- `parcel`, `pickling`, `bulks`, `opened` and `clients` store variables, and `updates` applies their changes.
- `settings` and `set_up` carry the state of libraries.
- `module_state` and `own_modules` carry the state of the user's modules.
- `resume` takes snapshots of running code, and continues from them.

The smaller part is the worker's side of `run`: `job`, `job_steps`, `shell`, `ending` and `resident`. The
kernel's side is in `lakeshore.cell_jobs`.

Stored jobs refer to the modules of this package, and to their functions, by name.
"""
