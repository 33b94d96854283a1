-- The step to schema 5, and what replaces statements of owners.sql until then. See planes/sqlite/owner_schema.py.

-- name: add_owners
-- The column is not named `owner`, because statements of earlier releases use that name without its table.
ALTER TABLE invocation ADD COLUMN owned_by TEXT;
ALTER TABLE invocation ADD COLUMN cancelled_by TEXT;
ALTER TABLE schedule ADD COLUMN owned_by TEXT;
CREATE INDEX ready_by_owner ON invocation (ns, queue, priority, owned_by, seq, not_before)
    WHERE state = 'queued' AND coalesce(not_before, -1) < 0 AND owned_by IS NOT NULL;
-- When a fair worker last started a job of each owner (see planes/store/turns.py).
CREATE TABLE owner_turn (
    ns TEXT NOT NULL,
    queue TEXT NOT NULL,
    owned_by TEXT NOT NULL,
    served_at REAL NOT NULL,
    PRIMARY KEY (ns, queue, owned_by)
) STRICT, WITHOUT ROWID;

-- name: has_owners
SELECT 1 FROM sqlite_schema WHERE name = 'ready_by_owner' AND tbl_name = 'invocation';

-- name: turns
SELECT NULL WHERE FALSE;

-- name: unfinished_by_owner
SELECT queue, NULL AS owned_by, sum(n * is_queued) AS queued, sum(n * NOT is_queued) AS running FROM (
    SELECT queue, count(*) AS n, TRUE AS is_queued FROM invocation
    WHERE ns = :ns AND state = 'queued' AND not_before IS NULL GROUP BY queue
    UNION ALL
    SELECT queue, count(*), TRUE FROM invocation WHERE ns = :ns AND state = 'queued' AND not_before IS NOT NULL GROUP BY queue
    UNION ALL
    SELECT queue, 1, substr(after, 1, 1) IS '+' FROM invocation WHERE ns = :ns AND state = 'running')
GROUP BY queue ORDER BY queue;
