"""Keep the finished calls that a library makes for a cell, as in a thread pool or `DataFrame.apply`.

A snapshot cannot have the frames of a library, or calls that are still running. The next attempt therefore
runs the code after the latest snapshot again, and takes the result of each finished call from the journal.
That is exact only if the call would get the same inputs, and if all that it did can be repeated without it.

===========  ==========================================================================================
`aspect`     `Journal`, which numbers the series of a cell, also of asyncio's tasks. Integrations start here.
`pools`      Where the calls of the standard library are.
`elsewhere`  The calls that run in the processes of a pool. `forks` has those with a fixed share.
`series`     The calls of one function by one ``apply``, pool or ``gather``.
`recorder`   Answers each of them, or makes its entry with the pickle of its result.
`inputs`     The digests of all that a call can reach, which must be the same before and after it.
`effects`    What else it does. Output and random draws are repeated, and a change to a file rules it out.
`entries`    The stored format, and the time that the journal may take.
===========  ==========================================================================================
"""
