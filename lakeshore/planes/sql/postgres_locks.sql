-- The locking statements that replace the plain ones inside a write transaction. PostgreSQL runs writers concurrently,
-- so any row that a write depends on is locked until the commit. SQLite has only one writer at a time.

-- name: holder
-- Locked, so that nobody claims the job before the frame of its current claim is appended.
SELECT state, worker_id, fence, attempt FROM invocation WHERE ns = :ns AND id = :id FOR SHARE;

-- name: journal
SELECT jid, trimmed_to FROM journal WHERE ns = :ns AND id = :id FOR UPDATE;

-- name: journal_end
-- The next seq is reserved until the commit, so that seqs are committed in their order.
SELECT jid, next_seq FROM journal WHERE ns = :ns AND id = :id FOR UPDATE;

-- name: written_journals
SELECT jid, next_seq, attempt_seq, id FROM journal WHERE ns = :ns AND id IN (:id, :log, :progress, :large, :variables) AND next_seq > 0
ORDER BY jid FOR UPDATE;

-- name: trim_bound
SELECT jid, bound, (SELECT count(*) FROM frame WHERE frame.jid = kept.jid AND seq < bound) AS n_dropped
FROM (
    SELECT jid, CASE WHEN :keep = 0 THEN next_seq ELSE coalesce((
        SELECT seq FROM frame WHERE frame.jid = journal.jid ORDER BY seq DESC LIMIT 1 OFFSET :keep - 1), 0)
        END AS bound
    FROM journal WHERE ns = :ns AND id = :id FOR UPDATE) AS kept;

-- name: sample
-- Locks the row that it returns, and skips one that another claim has locked.
-- include: drawn
SELECT i.seq FROM drawn JOIN invocation i ON i.seq = drawn.seq
WHERE i.state IN ('queued', 'running') AND (i.lease_until IS NULL OR i.lease_until <= :mono)
    AND (i.not_before IS NULL OR i.not_before <= :now)
ORDER BY score DESC LIMIT 1 FOR UPDATE OF i SKIP LOCKED;

-- name: needed
-- Locked, so that the job cannot finish before its new dependents are recorded.
SELECT state FROM invocation WHERE ns = :ns AND id = :id FOR SHARE;

-- name: dependents
-- Locked, so that if two dependencies finish at once, the second sees that none is left. The + 0 stops the planner from
-- scanning the whole index of open rows. Rows are looked up one by one, because with outdated statistics a join may scan
-- all jobs.
SELECT id, queue, (SELECT any_ending FROM dependency d WHERE d.ns = :ns AND d.id = w.id AND d.needs = :id)
        AS any_ending,
    state = 'queued' AND coalesce(not_before, 0) > 200000000000 AS is_waiting
FROM invocation w WHERE seq = ANY (ARRAY(
    SELECT (SELECT seq FROM invocation i WHERE i.ns = :ns AND i.id = d.id)
    FROM dependency d WHERE d.ns = :ns AND d.needs = :id AND d.open + 0 = 1))
ORDER BY seq FOR UPDATE OF w;

-- name: followers
-- Locked, so that no dependent is claimed meanwhile, and the second of two concurrent requeues sees the first.
SELECT id, state = 'failed' AND started_at IS NULL AS never_started
FROM invocation w WHERE state <> 'succeeded' AND seq = ANY (ARRAY(
    SELECT (SELECT seq FROM invocation i WHERE i.ns = :ns AND i.id = d.id)
    FROM dependency d WHERE d.ns = :ns AND d.needs = :id))
ORDER BY seq FOR UPDATE OF w;

-- name: queue_limit
-- Locked, so that claims in a queue with limits are serialized.
SELECT paused, running, per_minute, next_at,
    EXISTS (SELECT 1 FROM name_limit WHERE ns = :ns AND queue = :queue) AS has_names
FROM queue_limit WHERE ns = :ns AND queue = :queue FOR UPDATE;

-- name: content_state
-- Locked, so that a prune waits for a use that is about to be committed, and then sees it.
SELECT received, stored FROM content WHERE ns = :ns AND name = :name FOR UPDATE;

-- name: usable_content
-- include: usable_content
FOR SHARE;

-- name: lock_claimable
-- include: lock_claimable
FOR UPDATE;

-- name: try_claimable
-- A worker that completes a job after its lease has expired holds that row while it waits for `lock_turns`.
-- include: try_claimable
FOR UPDATE SKIP LOCKED;
