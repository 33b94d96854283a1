"""Give a submitted call the clients, open files and other objects that ``run`` gives a cell.

A call keeps its ordinary pickle, which all releases load, if it has one without a client's credential.

===========  ======================================================================================
`pickling`   Adds the reducers of variables, and the references to credentials, to a call's pickler.
`sending`    Finds the credentials, and hands them to a worker on this machine.
`files`      Finds the files that the call has open, for a worker on another machine.
`job`        Takes them over, and releases the clients when the job ends.
`rebinding`  Lets a call that resumes record the clients that its modules create.
===========  ======================================================================================
"""
