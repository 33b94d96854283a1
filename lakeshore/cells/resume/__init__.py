"""Save an unchanged cell while it runs, and continue it in a later attempt.

===============  ====================================================================================
`rewrite`        Adds save points to a syntax tree, and the jumps that skip to one of them.
`places`         The places at which that code can be saved, and the names that it uses.
`flow`           What the rewritten code calls while it runs. `bodies` has its records.
`entries`        The user's functions and scripts that a library starts.
`loops`          Save points within one statement, such as between the items of a comprehension.
`journal`        The calls that libraries and pools have finished since the latest snapshot.
`position`       Where the cell is: its active functions, loops and ``with`` blocks.
`pace`           When the next snapshot is due.
`snapshots`      The stored format.
`session`        Takes the snapshots of one attempt. `job_session` stores and restores those of a job.
`inspection`     Reads a snapshot in another process.
`aspects`        The interface for all state that ordinary pickles of the variables do not carry.
                 `files`, `frameworks`, `iterators`, `modes` and `process` implement it.
`features`       What the integrations provide for their libraries.
===============  ====================================================================================

A resumed cell must give the result of an uninterrupted run. State that cannot be carried is an `Obstacle`.
"""
