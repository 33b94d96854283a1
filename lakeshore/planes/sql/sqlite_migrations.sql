-- The migration steps for SQLite, one per version, named to_N_what_it_does (see planes/store/engine.py). SQLite cannot
-- alter most of a table. Instead, create a new table, copy the rows, drop the old one, rename, and recreate the indexes.

-- name: to_2_jobs_wait_queues_have_limits
ALTER TABLE worker ADD COLUMN schema INTEGER NOT NULL DEFAULT 1;
-- The job `id` waits for the job `needs` to succeed or, with `any_ending`, to finish in any state. `open` becomes 0
-- when that happens. Until then, the waiting job is queued with a `not_before` in the year 10000.
CREATE TABLE dependency (
    ns TEXT NOT NULL,
    id TEXT NOT NULL,
    needs TEXT NOT NULL,
    any_ending INTEGER NOT NULL,
    delay REAL NOT NULL,
    open INTEGER NOT NULL,
    PRIMARY KEY (ns, id, needs)
) STRICT, WITHOUT ROWID;
CREATE INDEX needed ON dependency (ns, needs, id, open, any_ending);
CREATE INDEX open_dependency ON dependency (ns, id) WHERE open = 1;
-- A queue without limits has no row. `next_at`: when the next job may start under `per_minute`.
CREATE TABLE queue_limit (
    ns TEXT NOT NULL,
    queue TEXT NOT NULL,
    paused INTEGER NOT NULL,
    running INTEGER,
    per_minute REAL,
    next_at REAL,
    PRIMARY KEY (ns, queue)
) STRICT, WITHOUT ROWID;
-- A worker of the first release that already had the file open does not support limits. It does not write `schema`.
CREATE TRIGGER limits_known BEFORE INSERT ON worker
WHEN NEW.schema < 2 AND EXISTS (SELECT 1 FROM queue_limit WHERE ns = NEW.ns AND queue = NEW.queue)
BEGIN
    SELECT RAISE(ABORT, 'this queue is paused or has limits, which this version of lakeshore does not know. Upgrade it, and start this worker again');
END;
-- A job that is submitted whenever `cron` matches in the time zone `tz`. `next_at` is the next such time.
CREATE TABLE schedule (
    ns TEXT NOT NULL,
    name TEXT NOT NULL,
    queue TEXT NOT NULL,
    cron TEXT NOT NULL,
    tz TEXT NOT NULL,
    missed TEXT NOT NULL,
    overlap INTEGER NOT NULL,
    paused INTEGER NOT NULL,
    priority REAL NOT NULL,
    next_at REAL NOT NULL,
    last_id TEXT,
    envelope BLOB NOT NULL,
    tags TEXT NOT NULL,
    PRIMARY KEY (ns, name)
) STRICT, WITHOUT ROWID;
-- The tags of jobs, by the numbers of their rows. A job without tags has no row here.
CREATE TABLE tag (
    seq INTEGER NOT NULL,
    name TEXT NOT NULL,
    ns TEXT NOT NULL,
    PRIMARY KEY (seq, name)
) STRICT, WITHOUT ROWID;
CREATE INDEX tagged ON tag (ns, name, seq);

-- name: to_3_names_have_limits
-- Like queue_limit, but for the jobs with a given name. Their queue also has a row in queue_limit.
CREATE TABLE name_limit (
    ns TEXT NOT NULL,
    queue TEXT NOT NULL,
    name TEXT NOT NULL,
    running INTEGER,
    per_minute REAL,
    next_at REAL,
    PRIMARY KEY (ns, queue, name)
) STRICT, WITHOUT ROWID;
-- The started and held jobs of a queue with name limits, until they finish. `name` is empty if it has no limits.
CREATE TABLE job_name (
    seq INTEGER PRIMARY KEY,
    ns TEXT NOT NULL,
    queue TEXT NOT NULL,
    name TEXT NOT NULL,
    held INTEGER NOT NULL,
    priority REAL NOT NULL
) STRICT;
CREATE INDEX named ON job_name (ns, queue, name, held, priority DESC, seq);

-- name: to_4_large_data_is_stored_once
-- Large data, stored once per namespace (see planes/store/content.py). `received` counts the bytes in content_piece.
CREATE TABLE content (
    ns TEXT NOT NULL,
    name TEXT NOT NULL,
    size INTEGER NOT NULL,
    received INTEGER NOT NULL,
    stored INTEGER NOT NULL,
    PRIMARY KEY (ns, name)
) STRICT, WITHOUT ROWID;
-- The uses that protect content from pruning. `kind` indicates whether `owner` is a job, a schedule or a submitter.
CREATE TABLE content_use (
    ns TEXT NOT NULL,
    owner TEXT NOT NULL,
    kind TEXT NOT NULL,
    name TEXT NOT NULL,
    held_at REAL NOT NULL,
    PRIMARY KEY (ns, owner, kind, name)
) STRICT, WITHOUT ROWID;
CREATE INDEX users ON content_use (ns, name);
CREATE TABLE content_piece (
    ns TEXT NOT NULL,
    name TEXT NOT NULL,
    start INTEGER NOT NULL,
    body BLOB NOT NULL,
    PRIMARY KEY (ns, name, start)
) STRICT;
-- A worker of an earlier release that already had the file open cannot read content, so its claim of such a job is
-- rejected. If the claim is part of a completion, which must be committed, the claim of a new job is skipped instead.
-- The worker does not notice, but it cannot read the envelope. A job that has run before is not skipped, because the
-- worker might run it without a claim. A job that such a worker's scheduler submitted has no recorded use, so it is
-- recognized by the version of its envelope (2).
CREATE TRIGGER content_known BEFORE UPDATE OF fence ON invocation
WHEN EXISTS (SELECT 1 FROM worker WHERE ns = NEW.ns AND worker_id = NEW.worker_id AND queue = NEW.queue AND schema < 4)
    AND (EXISTS (SELECT 1 FROM content_use WHERE ns = NEW.ns AND owner = NEW.id AND kind IN ('job', 'checkpoint'))
        OR x'a17602a7636f6e74656e74' = coalesce(
            (SELECT substr(body, 2, 11) FROM payload WHERE seq = NEW.seq AND part = 'envelope'),
            substr(NEW.envelope, 2, 11)))
BEGIN
    SELECT RAISE(IGNORE) WHERE NEW.after IS NOT NULL AND OLD.fence = 0;
    SELECT RAISE(FAIL, 'the next job has large data in a format that this version of lakeshore does not read. Upgrade it, and start this worker again');
END;

-- name: to_5_jobs_have_owners
-- The column is not named `owner`, because statements of earlier releases use that name without its table.
ALTER TABLE invocation ADD COLUMN owned_by TEXT;
ALTER TABLE invocation ADD COLUMN cancelled_by TEXT;
ALTER TABLE schedule ADD COLUMN owned_by TEXT;
CREATE INDEX ready_by_owner ON invocation (ns, queue, priority, owned_by, seq, not_before)
    WHERE state = 'queued' AND coalesce(not_before, -1) < 0 AND owned_by IS NOT NULL;
-- When a fair worker last started a job of each owner (see planes/store/choice.py).
CREATE TABLE owner_turn (
    ns TEXT NOT NULL,
    queue TEXT NOT NULL,
    owned_by TEXT NOT NULL,
    served_at REAL NOT NULL,
    PRIMARY KEY (ns, queue, owned_by)
) STRICT, WITHOUT ROWID;
