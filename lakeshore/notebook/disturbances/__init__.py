"""Tell the user when a job on a thread is disturbed by the process that it shares with the notebook.

`watch` compares the shared state whenever a statement or a job begins or ends while a job runs. That shows
*whether* a random generator or a setting has changed. Compiled code does not reveal *which* thread has
changed it, so `parties` takes that from what the code of each statement and job names. `cancels` explains
why a cancelled job is still running.
"""
