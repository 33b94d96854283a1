-- What PostgreSQL adds to owners.sql, because its writers run concurrently and each statement is a round trip.

-- name: lock_turns
SELECT 1 AS one FROM pg_advisory_xact_lock(hashtextextended(:ns || chr(1) || :queue, 7809632846571380));

-- name: claim_fair_ready
-- Claim the next ready row in the fair order, and record the turn. No row is returned if other rows are due too, or if
-- another transaction has locked that row.
WITH head AS MATERIALIZED (
    SELECT seq FROM invocation WHERE seq = (
-- include: seq_in_turn
        )
        AND state IN ('queued', '') AND not_before IS NULL AND NOT (
-- include: others_due
            SELECT due FROM others)
    FOR UPDATE SKIP LOCKED
), taken AS (
    UPDATE invocation SET
        state = 'running', attempt = attempt + 1, fence = fence + 1, worker_id = :worker, after = :after,
        lease_until = :until, lease_boot = :boot, started_at = :now
    WHERE seq = ANY (ARRAY(SELECT seq FROM head)) AND state = 'queued'
    RETURNING seq, id, envelope, attempt, queue, fence, owned_by, started_at
), noted AS (
    INSERT INTO owner_turn (ns, queue, owned_by, served_at)
    SELECT :ns, :queue, coalesce(owned_by, ''),
-- include: later_turn
    FROM taken
    ON CONFLICT (ns, queue, owned_by) DO UPDATE SET served_at = excluded.served_at
)
SELECT seq, id, envelope, attempt, queue, fence, owned_by FROM taken;
