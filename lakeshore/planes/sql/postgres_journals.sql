-- The PostgreSQL versions of the statements for journals and frames, each with the reason why it differs.

-- name: open_journal
-- The journal's number selects the partition for its frames (postgres_migrations.sql, step 5). It is negative for a topic,
-- and starts with the day for a job. If two transactions open a journal at once, the second fails here and is retried.
INSERT INTO journal (jid, ns, id, stem, next_seq, posted_at) OVERRIDING SYSTEM VALUE
SELECT
    CASE
        WHEN NOT EXISTS (SELECT FROM invocation WHERE ns = :ns AND id = :stem) THEN -number
        WHEN latest = today THEN latest + number
        ELSE lakeshore.begin_days(7) + number
    END, :ns, :id, :stem, :n, posted_at
FROM (
    SELECT nextval('lakeshore.journal_jid_seq') AS number, today, posted_at,
        (SELECT max(first) FROM lakeshore.frame_day WHERE first <= today) AS latest
    FROM (SELECT floor(moment / 86400)::bigint << 40 AS today, moment AS posted_at
        FROM (SELECT :now AS moment) AS at) AS on_a_day) AS next
RETURNING jid;

-- name: reach_seq
-- greatest() is SQLite's max() of two values.
UPDATE journal SET next_seq = greatest(next_seq, :seq + 1), posted_at = :now WHERE jid = :jid;

-- name: trimmed
-- As above.
UPDATE journal SET trimmed_to = greatest(trimmed_to, :seq) WHERE jid = :jid;

-- name: frames
-- psycopg fetches a whole result at once, so the result is limited here: to :n rows, and to :max_bytes plus the frame
-- that exceeds that size.
SELECT seq, body FROM (
    SELECT seq, body, sum(octet_length(body)) OVER (ORDER BY seq) - octet_length(body) AS ahead
    FROM (
        SELECT seq, body FROM frame WHERE jid = :jid AND seq > :since AND seq <= :last
        ORDER BY seq LIMIT :n) AS taken) AS counted
WHERE ahead < :max_bytes ORDER BY seq;

-- name: keep_fence
-- The journal gets a topic's number, as in open_journal.
INSERT INTO journal (jid, ns, id, stem, next_seq, posted_at) OVERRIDING SYSTEM VALUE
SELECT -nextval('lakeshore.journal_jid_seq'), ns, id || chr(1), id, fence, :until
FROM invocation WHERE seq = :seq AND fence > 0
ON CONFLICT (ns, id) DO UPDATE SET next_seq = excluded.next_seq, posted_at = excluded.posted_at;

-- name: lock_prunable
-- Wait for submits that depend on one of these jobs. Only a later statement sees what they committed:
-- https://www.postgresql.org/docs/current/transaction-iso.html#XACT-READ-COMMITTED
SELECT seq FROM invocation WHERE seq = ANY (:seqs::bigint[]) ORDER BY seq FOR UPDATE;

-- name: prune_rows
-- Delete many jobs with their payloads and journals. `jids` lists the journals whose frames must be deleted row by row.
-- The frames of the other journals are dropped with their day's partition.
WITH gone AS (
    DELETE FROM invocation
    WHERE seq = ANY (:seqs::bigint[]) AND state IN ('succeeded', 'failed', 'cancelled') AND finished_at <= :cut
        AND NOT EXISTS (
            SELECT 1 FROM tag t WHERE t.ns = invocation.ns AND t.name IN ('keep', 'unfetched') AND t.seq = invocation.seq)
        AND NOT EXISTS (
            SELECT 1 FROM dependency d JOIN invocation w ON w.ns = d.ns AND w.id = d.id
            WHERE d.ns = invocation.ns AND d.needs = invocation.id AND w.state IN ('queued', 'running'))
    RETURNING ns, seq, id
), waits AS (
    DELETE FROM dependency AS d USING gone WHERE d.ns = gone.ns AND d.id = gone.id
), bodies AS (
    DELETE FROM payload WHERE seq IN (SELECT seq FROM gone)
), tags AS (
    DELETE FROM tag WHERE seq IN (SELECT seq FROM gone)
), journals AS (
    DELETE FROM journal AS j
    USING gone, unnest(ARRAY['', '.log', '.progress', '.result', '.checkpoint', '.variables', chr(2)]) AS suffix
    WHERE j.ns = gone.ns AND j.id = gone.id || suffix
    RETURNING jid, greatest(jid, 0) >> 40 AS day
), days AS MATERIALIZED (
    SELECT day, lakeshore.goes_by_rows(day << 40) AS by_rows FROM (SELECT DISTINCT day FROM journals) AS each
)
SELECT (SELECT count(*) FROM gone) AS n_removed,
    (SELECT array_agg(jid)::text FROM journals JOIN days USING (day) WHERE by_rows) AS jids;

-- name: prune_frames_of
-- This is a separate statement after prune_rows, so that it sees all frames that were appended to those journals.
DELETE FROM frame WHERE jid = ANY (:jids::bigint[]);

-- name: drop_day
SELECT lakeshore.drop_day() AS dropped;

-- name: days_that_stay
-- The past days that ended more than :older_than seconds plus one day ago, but still have journals.
SELECT first, next FROM (
    SELECT first, by_rows, lead(first) OVER (ORDER BY first) AS next FROM lakeshore.frame_day) AS day
WHERE first > 0 AND NOT by_rows AND (next >> 40) * 86400 + :older_than::float8 + 86400 < :now
    AND EXISTS (SELECT FROM journal WHERE jid >= first AND jid < next);

-- name: go_by_rows
SELECT lakeshore.go_by_rows(:jid);

-- name: prune_orphans
-- Delete the next 10,000 frames in a range of journal numbers whose journals have been deleted.
WITH dead AS (
    SELECT f.jid, f.seq FROM frame AS f
    WHERE f.jid >= :since AND f.jid < :before AND NOT EXISTS (SELECT FROM journal AS j WHERE j.jid = f.jid)
    ORDER BY f.jid, f.seq LIMIT 10000
), gone AS (
    DELETE FROM frame AS f USING dead
    WHERE f.jid = dead.jid AND f.seq = dead.seq AND f.jid >= :since AND f.jid < :before
    RETURNING f.jid
)
SELECT max(jid) AS jid FROM gone;
