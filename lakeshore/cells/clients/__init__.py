"""Clients: objects that hold a resource of their process, such as sockets or the handle of a database.

A client is pickled like any other object, so it keeps its present configuration, its aliases and its owner.
Only the resource is created again, from the calls that made it. No statement of the user runs twice.

=============  =========================================================================================
`kinds`        How a class declares that it is a client, and the clients that this process has.
`calls`        Records the calls that create and configure an object whose state cannot be read.
`places`       The path of a client's file, as the other process finds it.
`search`       Finds the credentials in a client.
`credentials`  Replaces them with references in every pickle, and resolves those.
`lending`      What happens to clients and their files before and after a job.
`of_calls`     Sends them with a submitted call. `kinds` collects them in its job.
`idle`         The semaphores and pools that accompany clients.
`standard`     The standard library's clients, with `sqlite`, `cursors` and `tls`.
=============  =========================================================================================

State that a new resource would lack, such as a transaction, raises `Obstacle`, so the client stays behind.
"""
