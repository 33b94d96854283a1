"""The modules, settings and environment that a submitted call gets from its submitter.

Five rules make a job act like the same call in the notebook:

1. A job has one module for each name, including ``__main__``. The functions and classes of uninstalled code
   are pickled by value, and live in a *copy* of their module. Its top level does not run again, unless the
   job asks for a global that was not sent.
2. Other modules of the user's are imported from the source that the submitter runs, and then get the
   submitter's changes. These are editable packages, and most modules that a function imports itself.
3. A child process serves one kernel. It is replaced rather than run a module's top level twice.
4. On a thread, the process's modules forward their attributes to the job's, within the job's context only.
   A module of rule 2 that the process has in the submitted state stays shared.
5. All of this is in ``fn["project"]``, and not in the pickle. Workers that refuse pickles ignore it.

The submitter starts in `call_pickler` and `sending`, and the worker in `loader`. `record` has the format.
"""
