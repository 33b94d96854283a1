"""Save the whole namespace of a kernel between cells and within long ones, and restore it.

A save runs in the kernel's main thread, in short steps. A forked child could not read a GPU.

===============  ====================================================================================
`saver`          The interface to the kernel. It saves between cells, as `budget` allows.
`cell_session`   Takes the snapshots of a running cell, and resumes it.
`attempt`        Lets a save give way, and keeps it from disturbing the kernel.
`image`          Turns the process into a parcel and back.
`packing`        Pickles the values, without `secrets` and without those that crash the process.
`small_values`   Recognizes the values whose earlier pickles can be used again.
`key_files`      Finds the files from which the next process can read those secrets again.
`features`       Has what integrations add. `leftovers` rebuilds pools that have ended.
`store`          The files: a `head`, an `index` and `pieces`. `history` chooses those that stay.
`full_disk`      Gives the user's own files precedence over older saves.
`process_state`  The environment and the imports. `shell_state` is IPython's own state.
`background`     Unsaved threads, timers and widgets. `programs` and `scratch` find the rest.
`assignments`    The statement that has made each variable, which the note on a lost one quotes.
`versions`       The packages with which a save was made.
`pythons`        The Python with which a save was made. No other version may load it.
`kept`           Keeps a save that did not load whole. `unloaded` carries the failed variables forward.
===============  ====================================================================================
"""
