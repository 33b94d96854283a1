-- The schema of a SQLite plane, and the statements that are specific to SQLite.

-- name: schema
-- This is version 1. The steps in sqlite_migrations.sql add the other tables.
-- One row per job, which is its queue entry, its metadata and its state. `seq` defines the submission order, so
-- AUTOINCREMENT ensures that it is never reused. lease_until uses the machine's monotonic clock, which is only
-- comparable within one boot (lease_boot).
-- STRICT enforces column types for every writer of the file, so that a malformed row cannot stop the workers.
CREATE TABLE invocation (
    seq INTEGER PRIMARY KEY AUTOINCREMENT,
    ns TEXT NOT NULL,
    id TEXT NOT NULL CHECK (id NOT GLOB '*[^A-Za-z0-9_-]*' AND length(id) BETWEEN 1 AND 128),
    queue TEXT NOT NULL,
    state TEXT NOT NULL CHECK (state IN ('queued', 'running', 'succeeded', 'failed', 'cancelled')),
    priority REAL NOT NULL,
    key TEXT,
    parent TEXT,
    attempt INTEGER NOT NULL DEFAULT 0,
    fence INTEGER NOT NULL DEFAULT 0,
    losses INTEGER NOT NULL DEFAULT 0,
    worker_id TEXT,
    after TEXT,
    submitted_at REAL NOT NULL,
    not_before REAL,
    lease_until REAL,
    lease_boot TEXT,
    started_at REAL,
    finished_at REAL,
    error TEXT,
    traceback TEXT,
    result BLOB,
    envelope BLOB,
    UNIQUE (ns, id)
) STRICT;
-- Every row is in exactly one of these four indexes, so a claim never scans rows that it cannot claim. `ready` includes
-- not_before, which is always NULL there, so that it is a covering index for draws and counts.
CREATE INDEX ready ON invocation (ns, queue, priority DESC, seq, not_before)
    WHERE state = 'queued' AND not_before IS NULL;
CREATE INDEX delayed ON invocation (ns, queue, not_before) WHERE state = 'queued' AND not_before IS NOT NULL;
CREATE INDEX leased ON invocation (ns, queue, lease_until, seq, priority) WHERE state = 'running';
CREATE INDEX ended ON invocation (ns, queue, state, finished_at)
    WHERE state IN ('succeeded', 'failed', 'cancelled');
CREATE UNIQUE INDEX keyed ON invocation (ns, queue, key) WHERE key IS NOT NULL;
-- Envelopes and results that are too large to rewrite with every change of the job's row.
CREATE TABLE payload (
    seq INTEGER NOT NULL,
    part TEXT NOT NULL CHECK (part IN ('envelope', 'result')),
    body BLOB NOT NULL,
    PRIMARY KEY (seq, part)
) STRICT;
-- `stem` is the id of the job that a journal belongs to: the journal's id without a suffix such as .log or .progress.
CREATE TABLE journal (
    jid INTEGER PRIMARY KEY AUTOINCREMENT,
    ns TEXT NOT NULL,
    id TEXT NOT NULL,
    stem TEXT NOT NULL,
    next_seq INTEGER NOT NULL DEFAULT 0,
    trimmed_to INTEGER NOT NULL DEFAULT 0,
    attempt_seq INTEGER NOT NULL DEFAULT 0,
    closed INTEGER,
    posted_at REAL NOT NULL,
    UNIQUE (ns, id)
) STRICT;
CREATE TABLE frame (
    jid INTEGER NOT NULL,
    seq INTEGER NOT NULL,
    body BLOB NOT NULL,
    PRIMARY KEY (jid, seq)
) STRICT, WITHOUT ROWID;
CREATE TABLE worker (
    ns TEXT NOT NULL,
    worker_id TEXT NOT NULL,
    queue TEXT NOT NULL,
    host TEXT NOT NULL,
    pid INTEGER NOT NULL,
    version TEXT NOT NULL,
    seen_at REAL NOT NULL,
    PRIMARY KEY (ns, worker_id, queue)
) STRICT, WITHOUT ROWID;

-- name: tables
-- The objects in the schema, except the statistics that a database viewer's ANALYZE may have added.
SELECT type, name, sql FROM sqlite_schema WHERE name NOT GLOB 'sqlite_stat*';

-- name: claim_other_boots
-- Expire the leases from an earlier boot, whose workers cannot be alive.
UPDATE invocation SET lease_until = 0, lease_boot = :boot WHERE state = 'running' AND lease_boot <> :boot;

-- name: due_heads
SELECT * FROM (
    SELECT 1, seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono
    ORDER BY lease_until, seq LIMIT 1)
UNION ALL
SELECT * FROM (
    SELECT 2, seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now LIMIT 1);

-- name: heads_fifo
-- `kind` is 0 for the next ready row, 1 for the first expired lease, and 2 for a due row that must be promoted first.
SELECT * FROM (
    SELECT 0 AS kind, seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
    ORDER BY priority DESC, seq LIMIT 1)
UNION ALL
-- include: due_heads

-- name: heads_filo
-- Like heads_fifo, but for the newest row with the highest priority. It scans the same index backwards.
SELECT * FROM (
    SELECT 0 AS kind, seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL AND priority = (
        SELECT priority FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        ORDER BY priority DESC LIMIT 1)
    ORDER BY seq DESC LIMIT 1)
UNION ALL
-- include: due_heads

-- name: others_due
-- Whether a claim must consider more than ready rows: a lease has expired, a delayed row is due, or there are limits.
SELECT EXISTS (
        SELECT 1 FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono)
    OR EXISTS (
        SELECT 1 FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now)
    OR EXISTS (SELECT 1 FROM queue_limit WHERE ns = :ns AND queue = :queue) AS due;

-- name: ready_rows
SELECT seq, id, envelope, attempt + 1 AS attempt, queue, fence + 1 AS fence, owned_by FROM invocation
WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
ORDER BY priority DESC, seq LIMIT :n;

-- name: claim_ready
-- An error rolls the whole transaction back anyway. With ABORT, here or in the trigger content_known, SQLite would keep
-- a journal for each statement, which halves the rate of short jobs: https://www.sqlite.org/tempfiles.html#stmtjrnl
UPDATE OR FAIL invocation SET
    state = 'running', attempt = attempt + 1, fence = fence + 1, worker_id = :worker, after = :after,
    lease_until = :until, lease_boot = :boot, started_at = :now
WHERE seq = :seq AND state = 'queued';

-- name: claim_batch_ready
-- Like claim_ready, for the rows in the JSON array :seqs. The + keeps the planner from using an index of the states.
UPDATE OR FAIL invocation SET
    state = 'running', attempt = attempt + 1, fence = fence + 1, worker_id = :worker, after = :after,
    lease_until = :until, lease_boot = :boot, started_at = :now
WHERE seq IN (SELECT value FROM json_each(:seqs)) AND +state = 'queued';

-- name: sample
-- Gumbel-max: arg max of priority/T - ln(-ln u) draws row r with P(r) = exp(priority_r/T) / sum.
-- Source: E. J. Gumbel, Statistical Theory of Extreme Values, 1954; priorities are taken relative to
-- the highest, so that no quotient overflows. u has 52 bits and never reaches 0 or 1.
WITH top (priority) AS (
    SELECT max(priority) FROM (
        SELECT * FROM (
            SELECT priority FROM invocation
            WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
            ORDER BY priority DESC LIMIT 1)
        UNION ALL
        SELECT priority FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now
        UNION ALL
        SELECT priority FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono)
), due (seq, priority) AS (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
    UNION ALL
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now
    UNION ALL
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono
)
SELECT due.seq, max(
    (due.priority - (SELECT priority FROM top)) / :temperature
    - ln(-ln(((random() & 4503599627370495) + 0.5) / 4503599627370496.0))) AS score
FROM due;

-- name: next_due
-- When the next delayed row is due (Unix time), when the next lease expires (monotonic time), and whether a row is ready.
SELECT
    (SELECT min(not_before) FROM invocation
     WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NOT NULL) AS not_before,
    (SELECT min(lease_until) FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'running') AS lease_until,
    EXISTS (SELECT 1 FROM invocation
     WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL) AS has_ready;

-- name: journal_states
-- Like journal_state, for many journals. :names is a JSON list of pairs of a journal id and its stem.
SELECT each.key AS ordinal, (SELECT state FROM invocation WHERE ns = :ns AND id = each.value ->> 1) AS state,
    jid, next_seq, attempt_seq, closed
FROM json_each(:names) AS each LEFT JOIN journal ON journal.ns = :ns AND journal.id = each.value ->> 0;

-- name: row_states
-- The columns that reveal a change, for many jobs. :names is a JSON list of ids. CROSS JOIN fixes the join order.
SELECT invocation.id, state, queue, attempt, fence, losses, worker_id, error, priority,
    not_before, started_at, finished_at
FROM json_each(:names) AS each CROSS JOIN invocation ON ns = :ns AND invocation.id = each.value;

-- name: frames_in
-- The small frames of many journals. :runs is a JSON list of triples: a journal number, a first seq and a last seq.
SELECT jid, seq, body FROM json_each(:runs) AS each CROSS JOIN frame
    ON jid = each.value ->> 0 AND seq BETWEEN each.value ->> 1 AND each.value ->> 2
WHERE length(body) <= CAST(:largest AS bigint);

-- name: shown_version
-- This equals engine.CLOSED after `lakeshore migrate`. It is read by a plane that was opened before the migration.
SELECT user_version AS version FROM pragma_user_version;

-- name: moved_where
SELECT said FROM moving;

-- name: spare
-- Extend the leases that could not be renewed, in all namespaces, except those that expire at one of :marks. The state
-- does not change. All of them get the same expiry time, which identifies them later.
UPDATE invocation SET lease_until = :until, lease_boot = :boot
WHERE state = 'running' AND lease_until < :until
    AND NOT EXISTS (SELECT 1 FROM json_each(:marks) AS mark WHERE abs(mark.value - lease_until) < 0.00001)
RETURNING lease_until;

-- name: spare_again
UPDATE invocation SET lease_until = :until, lease_boot = :boot
WHERE state = 'running' AND abs(lease_until - :spared_at) < 0.00001
RETURNING lease_until;

-- name: active_queues
-- Each step seeks the next queue in an index, so the cost does not depend on the number of jobs.
WITH RECURSIVE ready_queue (ns, queue) AS (
    SELECT '', '' UNION ALL
    SELECT i.ns, i.queue FROM ready_queue q JOIN invocation i ON i.seq = coalesce(
        (SELECT seq FROM invocation INDEXED BY ready WHERE state = 'queued' AND not_before IS NULL
            AND ns = q.ns AND queue > q.queue ORDER BY queue LIMIT 1),
        (SELECT seq FROM invocation INDEXED BY ready WHERE state = 'queued' AND not_before IS NULL
            AND ns > q.ns ORDER BY ns, queue LIMIT 1))),
delayed_queue (ns, queue) AS (
    SELECT '', '' UNION ALL
    SELECT i.ns, i.queue FROM delayed_queue q JOIN invocation i ON i.seq = coalesce(
        (SELECT seq FROM invocation INDEXED BY delayed WHERE state = 'queued' AND not_before IS NOT NULL
            AND ns = q.ns AND queue > q.queue ORDER BY queue LIMIT 1),
        (SELECT seq FROM invocation INDEXED BY delayed WHERE state = 'queued' AND not_before IS NOT NULL
            AND ns > q.ns ORDER BY ns, queue LIMIT 1)))
SELECT ns, queue FROM ready_queue WHERE ns <> '' UNION SELECT ns, queue FROM delayed_queue WHERE ns <> ''
UNION SELECT ns, queue FROM invocation INDEXED BY leased WHERE state = 'running';

-- name: envelope_place
-- A small envelope, or the rowid of a large one in `payload`.
SELECT envelope, (SELECT rowid FROM payload p WHERE p.seq = :seq AND part = 'envelope') AS payload_rowid
FROM invocation WHERE seq = :seq;

-- name: first_needed
SELECT u.seq FROM invocation w CROSS JOIN dependency d ON d.ns = w.ns AND d.id = w.id
CROSS JOIN invocation u ON u.ns = d.ns AND u.id = d.needs
WHERE w.seq = :seq LIMIT 1;

-- name: is_own_result
-- A server records each claim that it makes or writes under, at the seq 2 * fence (see server/namespaces.py).
SELECT 1 FROM invocation i WHERE ns = :ns AND id = :id AND state = 'succeeded' AND NOT EXISTS (
    SELECT 1 FROM journal n JOIN frame ON frame.jid = n.jid AND frame.seq = 2 * i.fence
    WHERE n.ns = :notes AND n.id = 'claim-row-' || i.seq);

-- name: direct_jobs
-- The newest jobs, unless a server has left its tokens, which are rows, or its notes about rows in the store.
SELECT ns, id FROM invocation
WHERE NOT EXISTS (SELECT 1 FROM invocation WHERE ns = :notes)
    AND NOT EXISTS (SELECT 1 FROM journal WHERE ns = :notes AND (id GLOB 'claim-row-*' OR id GLOB 'submit-row-*'))
ORDER BY seq DESC LIMIT :limit;

-- name: is_own_journal
-- A job's journal may have frames of any of its claims. See also mark_served_topic.
SELECT 1 FROM journal WHERE ns = :ns AND id = :id AND stem <> '' AND NOT EXISTS (
    SELECT 1 FROM invocation i JOIN journal n ON n.ns = :notes AND n.id = 'claim-row-' || i.seq
    WHERE i.ns = :ns AND i.id = :stem);
