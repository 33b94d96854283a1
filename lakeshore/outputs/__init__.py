"""Keep each job's version of the files that jobs write with `run.write` in one root directory.

1. The first running job to write a key *holds* it, and writes the *shared* path, ``root/key``.
2. A job that writes the key meanwhile gets its *own* path. If that job succeeds, its files are *published*
   at the shared path as soon as nobody holds the key.
3. When an attempt ends, its *record* lists the versions of its files. If the attempt was killed, the next job
   to write a key makes the record.
4. A recorded version is *kept*, as a copy, only when another job gets its path.

`layout` describes the directory with this state. `writing` follows the rules for one attempt, `ending` makes
records and publishes files, `finding` serves `fetch`, and `freeing` serves `prune`. `rows` and
`recorded_changes` merge what several jobs append to one file, also for the jobs of a sweep.
"""
