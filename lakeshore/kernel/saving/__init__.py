"""Save the whole namespace of a kernel between cells and within long ones, and restore it.

A save runs in the kernel's main thread, in short steps. A forked child could not read a GPU.

===============  ====================================================================================
`saver`          The interface to the kernel. It saves between cells, and yields to a full disk.
`cell_session`   Takes the snapshots of a running cell, and resumes it.
`attempt`        Lets a save give way, and finds the unsaved threads, timers and widgets.
`image`          Turns the process into a parcel and back. `scratch` finds files that it lacks.
`packing`        Pickles the values, without `secrets` and without those that crash the process.
`features`       Has what integrations add. `leftovers` rebuilds pools that have ended.
`store`          The files: a `head`, an `index` and pieces. `history` chooses those that stay.
`process_state`  The environment and the imports. `shell_state` is IPython's own state.
`pythons`        The Python with which a save was made. No other version may load it.
`unloaded`       Carries the variables that did not load into later saves.
===============  ====================================================================================
"""
