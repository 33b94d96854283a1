"""Save the user's code that a library starts: a function behind a decorator, a command, or a script.

No snapshot has the frames of a library. The next attempt therefore makes the library's call again, and
continues the user's code at the moment when the library would start it. That moment is the *entry*. The
library thereby sets up its own state as before, such as the mode of `torch.no_grad` or click's context.

The way to the entry runs twice, so it must be harmless and end as it did before. If the first attempt shows
that it is not, the user's code gets no save points. If only the next attempt can tell, the cell starts again.

===============  ====================================================================================
`calls`          `Entries`, which `flow` asks about each call, and the steps of the next attempt.
`first_call`     The steps of a call, and the limit of their cost. `records` is stored.
                 It takes over the user's functions that a callable may start. See also `features`.
`runners`        The same for the code that ``%run`` and `runpy` execute.
`passage`        What the library has done on its way to the entry, and whether it can do that again.
                 It also knows what the user's code must not change in that library meanwhile.
`contents`       Reads and replaces the contents of the objects that the library holds.
`process_state`  Returns the process to the start of the call, and afterwards to the snapshot.
===============  ====================================================================================
"""
