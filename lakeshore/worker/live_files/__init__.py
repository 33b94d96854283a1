"""Give the owner of a running job the present versions of its files. See `lakeshore.planes.live_requests`.

The job's process only leaves an `offer`, which says where it runs. The worker's own process does the rest, so
a job that holds the GIL delays nothing: `requests` notices a request, and `answering` chooses and uploads
the files, of which none is half written.
"""
