-- The statements that differ from verbs.sql, each with the reason. When this file is loaded, table names are qualified
-- with their schema and parameters are cast to their types.

-- name: begin
-- One message begins the transaction and reads the clock and the transaction id, which is used to look up the outcome
-- of a lost COMMIT. The modes are explicit, because a role may have other defaults.
BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;
SELECT pg_current_xact_id()::text AS xid, extract(epoch FROM clock_timestamp())::float8 AS seconds,
    (SELECT id FROM span) AS span_id;

-- name: commit
COMMIT;

-- name: rollback
ROLLBACK;

-- name: fate
-- The outcome of a transaction whose COMMIT got no response (committed, aborted, in progress, or NULL), and whether the
-- server has crashed since. After a crash, another transaction may have the same id.
SELECT pg_xact_status(:xid::text::xid8) AS status, :span IS DISTINCT FROM (SELECT id FROM span) AS crashed;

-- name: clock
SELECT extract(epoch FROM clock_timestamp())::float8 AS seconds;

-- name: listen
LISTEN lakeshore;

-- name: unlisten
UNLISTEN lakeshore;

-- name: notify
SELECT pg_notify('lakeshore', :payload);

-- name: submit
-- RETURNING provides the new row's number, because PostgreSQL has no last_insert_rowid().
INSERT INTO invocation (ns, id, queue, state, priority, key, parent, submitted_at, not_before, envelope, fence, owned_by)
VALUES (:ns, :id, :queue, 'queued', :priority, :key, :parent, :now, :not_before, :envelope,
    coalesce((SELECT next_seq FROM journal WHERE ns = :ns AND id = :id || chr(1)), 0),
-- include: new_owner
)
ON CONFLICT DO NOTHING RETURNING seq;

-- name: submit_many
-- Insert many rows in one statement and one round trip, numbered in the given order.
INSERT INTO invocation (ns, id, queue, state, priority, key, parent, submitted_at, not_before, envelope, fence, owned_by)
SELECT :ns, id, :queue, 'queued', priority, key, parent, :now, :now + (not_before - :asked), envelope,
    coalesce((SELECT next_seq FROM journal WHERE journal.ns = :ns AND journal.id = each.id || chr(1)), 0),
    coalesce(owner, (SELECT owned_by FROM invocation i WHERE each.parent IS NOT NULL AND i.ns = :ns AND i.id = each.parent), (
        SELECT '' FROM invocation i
        WHERE i.ns = :ns AND i.queue = :queue AND i.state = 'queued' AND coalesce(i.not_before, -1) < 0
            AND i.priority = each.priority AND owned_by > '' ORDER BY owned_by LIMIT 1))
FROM unnest(:id_each, :priority_each, :key_each, :parent_each, :not_before_each, :envelope_each, :owner_each)
    WITH ORDINALITY AS each (id, priority, key, parent, not_before, envelope, owner, place)
ORDER BY place
ON CONFLICT DO NOTHING RETURNING seq, id;

-- name: promote
-- Rows are locked in one order, so that two transactions cannot deadlock here.
UPDATE invocation SET not_before = NULL
WHERE not_before IS NOT NULL AND state = 'queued' AND seq IN (
    SELECT seq FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now
    ORDER BY seq FOR UPDATE);

-- name: others_due
-- Whether a claim must consider more than ready rows: a lease has expired, a delayed row is due, or there are limits.
WITH others AS MATERIALIZED (
    SELECT EXISTS (
        SELECT 1 FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono
            AND lease_until > :lapsed_since)
    OR EXISTS (
        SELECT 1 FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now)
    OR EXISTS (SELECT 1 FROM queue_limit WHERE ns = :ns AND queue = :queue) AS due
)

-- name: ready_head
-- The next :n ready rows, locked, unless other rows are due. Every part is materialized, because an inlined part could
-- run twice and lock more than :n rows.
-- include: others_due
, level AS MATERIALIZED (
    SELECT seq, id, fence FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND priority = :from_priority AND seq >= :from_seq AND NOT (SELECT due FROM others)
    ORDER BY priority DESC, seq LIMIT :n FOR UPDATE SKIP LOCKED
), below AS MATERIALIZED (
    SELECT seq, id, fence FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND priority < :from_priority AND NOT (SELECT due FROM others)
    ORDER BY priority DESC, seq LIMIT :n - (SELECT count(*) FROM level) FOR UPDATE SKIP LOCKED
), head AS MATERIALIZED (
    SELECT seq, id, fence FROM level
    UNION ALL
    SELECT seq, id, fence FROM below
)

-- name: claim_ready
-- Claim ready rows in one round trip. If `due` is true, other rows are due and nothing was claimed.
-- include: ready_head
, taken AS (
    UPDATE invocation SET
        state = 'running', attempt = attempt + 1, fence = fence + 1, worker_id = :worker, after = :after,
        lease_until = :until, lease_boot = :boot, started_at = :now
    WHERE seq = ANY (ARRAY(SELECT seq FROM head)) AND state = 'queued'
    RETURNING seq, id, envelope, attempt, queue, fence, owned_by, priority
)
SELECT due, seq, id, envelope, attempt, queue, fence, owned_by, priority FROM others LEFT JOIN taken ON true
ORDER BY priority DESC, seq;

-- name: claim_newest_ready
-- Like claim_ready, but newest first and only within the highest priority, so it may return fewer rows than exist.
-- include: others_due
, head AS MATERIALIZED (
    SELECT seq FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND NOT (SELECT due FROM others)
        AND priority = (
            SELECT priority FROM invocation
            WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
            ORDER BY priority DESC, seq LIMIT 1)
    ORDER BY seq DESC LIMIT :n FOR UPDATE SKIP LOCKED
), taken AS (
    UPDATE invocation SET
        state = 'running', attempt = attempt + 1, fence = fence + 1, worker_id = :worker, after = :after,
        lease_until = :until, lease_boot = :boot, started_at = :now
    WHERE seq = ANY (ARRAY(SELECT seq FROM head)) AND state = 'queued'
    RETURNING seq, id, envelope, attempt, queue, fence, owned_by, priority
)
SELECT due, seq, id, envelope, attempt, queue, fence, owned_by FROM others LEFT JOIN taken ON true
ORDER BY priority DESC, seq DESC;

-- name: ack_and_claim_ready
-- Acknowledge jobs, each under its own fence, and claim the next jobs, in a single statement with one round trip and one
-- flush. It does both or nothing. It does nothing if other rows are due, if one of these jobs has dependents, or if one
-- of the next jobs has journals, which would have to start a new attempt. `came_late` is true if a dependent was added
-- while the statement ran. Rows are looked up one by one (the CASE forces that for the journals), because with outdated
-- statistics a join or a search for all ids may scan whole tables. It also does nothing if the queue has a holder (see
-- store/choice.py), because jobs must then be chosen.
-- include: ready_head
, ended AS (
    UPDATE invocation SET
        state = 'succeeded', result = (:result_each)[array_position(:id_each, id)], finished_at = :now,
        error = NULL, traceback = NULL, lease_until = NULL, lease_boot = NULL
    WHERE seq = ANY (ARRAY(
            SELECT (SELECT seq FROM invocation WHERE ns = :ns AND id = its) FROM unnest(:id_each) AS its))
        AND state IN ('running', '') AND worker_id = :worker AND fence = (:fence_each)[array_position(:id_each, id)]
        AND NOT (SELECT due FROM others)
        AND (SELECT id FROM journal WHERE ns = :notes AND id > :low AND id < :high AND posted_at > :cut
            ORDER BY id LIMIT 1) IS NULL
        AND NOT EXISTS (SELECT 1 FROM unnest(:id_each) AS its WHERE (
            SELECT d.open FROM dependency d WHERE d.ns = :ns AND d.needs = its AND d.open = 1 LIMIT 1) = 1)
        AND NOT EXISTS (SELECT 1 FROM head WHERE CASE WHEN fence > 0 THEN EXISTS (
            SELECT 1 FROM journal j WHERE j.ns = :ns AND next_seq > 0 AND j.id = ANY (ARRAY(
                SELECT head.id || suffix
                FROM unnest(ARRAY['', '.log', '.progress', '.result', '.checkpoint', '.variables']) AS suffix))) END)
    RETURNING seq
), taken AS (
    UPDATE invocation SET
        state = 'running', attempt = attempt + 1, fence = fence + 1, worker_id = :worker, after = :after,
        lease_until = :until, lease_boot = :boot, started_at = :now
    WHERE seq = ANY (ARRAY(SELECT seq FROM head WHERE EXISTS (SELECT 1 FROM ended))) AND state = 'queued'
    RETURNING seq, id, envelope, attempt, queue, fence, owned_by, priority
)
SELECT acks, seq, id,
    coalesce(envelope, (SELECT body FROM payload p WHERE p.seq = taken.seq AND part = 'envelope'), '') AS envelope,
    attempt, queue, fence, owned_by, priority, came_late
FROM (
    SELECT acks, CASE WHEN acks > 0 THEN lakeshore.are_waited_for(:ns, :id_each) END AS came_late
    FROM (SELECT count(*) AS acks FROM ended) AS counted) AS one
LEFT JOIN taken ON true
ORDER BY priority DESC, seq;

-- name: due_heads
WITH due AS MATERIALIZED (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now LIMIT 1
), first AS MATERIALIZED (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono
    ORDER BY lease_until, seq LIMIT 1
)

-- name: lapsed_head
, lapsed AS MATERIALIZED (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono
        AND NOT EXISTS (SELECT 1 FROM due) AND NOT EXISTS (SELECT 1 FROM better)
    ORDER BY lease_until, seq LIMIT 1 FOR UPDATE SKIP LOCKED
)

-- name: one_head
SELECT 0 AS kind, seq, priority FROM better
UNION ALL
SELECT 1, seq, priority FROM lapsed
UNION ALL
SELECT 0, seq, priority FROM rest
UNION ALL
SELECT 2, seq, priority FROM due;

-- name: heads_fifo
-- Like SQLite's, but it locks exactly the row that it returns, and skips rows that another claim has locked. It locks
-- nothing if a delayed row is due (kind 2). `rest` applies if the first expired lease is locked. The rows that rank above
-- that lease are two ranges of the index, `higher` and `older`, because an OR would scan all ready rows.
-- include: due_heads
, higher AS MATERIALIZED (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND priority > coalesce((SELECT priority FROM first), '-Infinity') AND NOT EXISTS (SELECT 1 FROM due)
    ORDER BY priority DESC, seq LIMIT 1 FOR UPDATE SKIP LOCKED
), older AS MATERIALIZED (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND priority = (SELECT priority FROM first) AND seq < (SELECT seq FROM first)
        AND NOT EXISTS (SELECT 1 FROM due) AND NOT EXISTS (SELECT 1 FROM higher)
    ORDER BY priority DESC, seq LIMIT 1 FOR UPDATE SKIP LOCKED
), better AS MATERIALIZED (
    SELECT seq, priority FROM higher
    UNION ALL
    SELECT seq, priority FROM older
)
-- include: lapsed_head
, rest AS MATERIALIZED (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND NOT EXISTS (SELECT 1 FROM due) AND NOT EXISTS (SELECT 1 FROM better)
        AND NOT EXISTS (SELECT 1 FROM lapsed)
    ORDER BY priority DESC, seq LIMIT 1 FOR UPDATE SKIP LOCKED
)
-- include: one_head

-- name: heads_filo
-- Like heads_fifo, but for the newest row with the highest priority. It scans the same index backwards. `rest` also
-- applies if all rows with that priority are locked.
-- include: due_heads
, top AS MATERIALIZED (
    SELECT priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
    ORDER BY priority DESC, seq LIMIT 1
), better AS MATERIALIZED (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND priority = (SELECT priority FROM top)
        AND seq > coalesce((SELECT seq FROM first WHERE priority = (SELECT priority FROM top)), 0)
        AND NOT EXISTS (SELECT 1 FROM first WHERE priority > (SELECT priority FROM top))
        AND NOT EXISTS (SELECT 1 FROM due)
    ORDER BY seq DESC LIMIT 1 FOR UPDATE SKIP LOCKED
)
-- include: lapsed_head
, rest AS MATERIALIZED (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND NOT EXISTS (SELECT 1 FROM due) AND NOT EXISTS (SELECT 1 FROM better)
        AND NOT EXISTS (SELECT 1 FROM lapsed)
    ORDER BY priority DESC, seq DESC LIMIT 1 FOR UPDATE SKIP LOCKED
)
-- include: one_head

-- name: drawn
-- The 100 best rows of SQLite's draw (see `sample` there), over the same three indexes. Rows more than 41
-- temperatures below the highest priority are left out: the random part of the highest is at least -3.6 and that of
-- another at most 36.8, so they never win. exponent() is needed for extreme numbers only.
WITH top (priority, lowest, far, near) AS MATERIALIZED (
    SELECT max(priority),
        CASE WHEN max(priority) > -1e308 AND :temperature < 1e300 THEN max(priority) - 41 * :temperature
            ELSE '-Infinity' END,
        -10000 * least(:temperature, 1e304),
        CASE WHEN :temperature > 1e-300 THEN -1e-15 * :temperature ELSE 0 END
    FROM (
        SELECT max(priority) AS priority FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        UNION ALL
        SELECT max(priority) FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now
        UNION ALL
        SELECT max(priority) FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono) AS each
), due (seq, priority) AS NOT MATERIALIZED (
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND priority >= (SELECT lowest FROM top)
    UNION ALL
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now
    UNION ALL
    SELECT seq, priority FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono
), drawn AS MATERIALIZED (
    SELECT seq,
        CASE
            WHEN priority < -4e307 OR (SELECT priority FROM top) > 4e307
                THEN exponent(priority, (SELECT priority FROM top), :temperature)
            WHEN priority - (SELECT priority FROM top) > (SELECT near FROM top) THEN 0
            ELSE greatest(priority - (SELECT priority FROM top), (SELECT far FROM top)) / :temperature
        END - ln(-ln((floor(random() * 4503599627370496) + 0.5) / 4503599627370496)) AS score
    FROM due ORDER BY 2 DESC LIMIT 100
)

-- name: sample
-- include: drawn
SELECT seq FROM drawn ORDER BY score DESC LIMIT 1;

-- name: next_due
-- Like SQLite's. Each minimum is the head of its index, starting from the position (see queue_heads.py).
SELECT
    (SELECT not_before FROM invocation
     WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NOT NULL
     ORDER BY not_before LIMIT 1) AS not_before,
    (SELECT lease_until FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until > :lapsed_since
     ORDER BY lease_until LIMIT 1) AS lease_until,
    EXISTS (SELECT 1 FROM invocation
     WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
        AND priority = :from_priority AND seq >= :from_seq)
    OR EXISTS (SELECT 1 FROM invocation
     WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL AND priority < :from_priority)
    AS has_ready;

-- name: journal_states
-- Like journal_state, for many journals. :names is a JSON list of [journal id, stem]. LATERAL looks them up one by one.
SELECT place::bigint - 1 AS ordinal, (SELECT state FROM invocation WHERE ns = :ns AND id = told ->> 1) AS state,
    jid, next_seq, attempt_seq, closed
FROM jsonb_array_elements(:names::jsonb) WITH ORDINALITY AS each (told, place) LEFT JOIN LATERAL (
    SELECT jid, next_seq, attempt_seq, closed FROM journal WHERE ns = :ns AND id = told ->> 0 OFFSET 0) AS found ON true;

-- name: row_states
-- The columns that reveal a change, for many jobs. :names is a JSON list of ids.
SELECT id, state, queue, attempt, fence, losses, worker_id, error, priority, not_before, started_at, finished_at
FROM jsonb_array_elements_text(:names::jsonb) AS each (name) CROSS JOIN LATERAL (
    SELECT * FROM invocation WHERE ns = :ns AND id = name OFFSET 0) AS found;

-- name: frames_in
-- The small frames of many journals. :runs is a JSON list of triples: a journal number, a first seq and a last seq.
SELECT jid, seq, body
FROM jsonb_array_elements(:runs::jsonb) WITH ORDINALITY AS each (told, place) CROSS JOIN LATERAL (
    SELECT jid, seq, body FROM frame
    WHERE jid = (told ->> 0)::bigint AND seq BETWEEN (told ->> 1)::bigint AND (told ->> 2)::bigint
        AND length(body) <= CAST(:largest AS bigint) OFFSET 0) AS found
ORDER BY place, seq;

-- name: shown_version
-- This equals engine.CLOSED after `lakeshore migrate`. It is read by a plane that was opened before the migration.
SELECT max(version) AS version FROM schema_version;

-- name: moved_where
SELECT said FROM lakeshore.moving;

-- name: spare
-- Extend the leases that could not be renewed, in all namespaces, except those that expire at one of :marks. The state
-- does not change. All of them get the same expiry time, which identifies them later.
UPDATE invocation SET lease_until = :until, lease_boot = :boot
WHERE state = 'running' AND lease_until < :until AND NOT EXISTS (
    SELECT FROM jsonb_array_elements(:marks::jsonb) AS mark WHERE abs(mark::float8 - lease_until) < 0.00001)
RETURNING lease_until;

-- name: spare_again
UPDATE invocation SET lease_until = :until, lease_boot = :boot
WHERE state = 'running' AND abs(lease_until - :spared_at::float8) < 0.00001
RETURNING lease_until;
