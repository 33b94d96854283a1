-- The statements that measure a store and delete chosen jobs; see planes/store/space.py. :ids is a JSON list of job ids.
-- CROSS JOIN fixes the join order on SQLite.

-- name: listed_jobs
WITH chosen AS MATERIALIZED (
    SELECT i.seq, i.id, i.state FROM (
-- include: listed_ids
    ) AS listed CROSS JOIN invocation i WHERE i.ns = :ns AND i.id = listed.id)

-- name: with_content
-- Continues a WITH that defines `chosen`. `used` is their content, which is_own if nothing else uses it. Millions of
-- jobs may share a content, so all of its uses are counted only if that is necessary.
, counted AS (
    SELECT u.name, count(*) AS n FROM chosen CROSS JOIN content_use u
    WHERE u.ns = :ns AND u.owner = chosen.id AND u.kind IN ('job', 'checkpoint') GROUP BY u.name
), used AS MATERIALIZED (
    SELECT c.name, c.size, counted.n = CASE WHEN counted.n < 10
        THEN (SELECT count(*) FROM (SELECT 1 FROM content_use u WHERE u.ns = :ns AND u.name = c.name LIMIT 10) AS few)
        ELSE (SELECT count(*) FROM content_use u WHERE u.ns = :ns AND u.name = c.name) END AS is_own
    FROM counted CROSS JOIN content c WHERE c.ns = :ns AND c.name = counted.name AND c.stored = 1)

-- name: with_sizes
-- Of more than 10,000 jobs, the rows of every n-th are measured. The subqueries make each job a lookup in an index.
-- include: with_content
, stride AS MATERIALIZED (SELECT count(*) AS n_jobs, 1 + count(*) / 10001 AS n FROM chosen)
SELECT n_jobs,
    (SELECT coalesce(sum(size), 0) FROM used) AS used_bytes,
    (SELECT coalesce(sum(size), 0) FROM used WHERE is_own) AS own_bytes,
    stride.n * (SELECT coalesce(sum(
        (SELECT coalesce(sum(length(p.body)), 0) FROM payload p WHERE p.seq = chosen.seq)
        + (SELECT coalesce(sum((SELECT sum(length(f.body)) FROM frame f WHERE f.jid = j.jid)), 0)
           FROM journal j WHERE j.ns = :ns AND j.id IN (
               chosen.id, chosen.id || '.log', chosen.id || '.progress', chosen.id || '.result',
               chosen.id || '.checkpoint', chosen.id || '.variables'))), 0)
        FROM chosen WHERE chosen.seq % stride.n = 0) AS row_bytes
FROM stride

-- name: listed_sizes
-- include: listed_jobs
-- include: with_sizes

-- name: prunable_sizes
-- :states is a list of states, separated by commas.
WITH chosen AS MATERIALIZED (
-- include: expired
    AND ',' || :states || ',' LIKE '%,' || state || ',%')
-- include: with_sizes

-- name: unused_bytes
SELECT coalesce(sum(size), 0) AS n FROM content c
WHERE ns = :ns AND stored = 1 AND NOT EXISTS (SELECT 1 FROM content_use u WHERE u.ns = :ns AND u.name = c.name);

-- name: listed_owners
-- The jobs that use a content which only the listed jobs use.
-- include: listed_jobs
-- include: with_content
SELECT DISTINCT u.owner AS id FROM used CROSS JOIN content_use u WHERE used.is_own AND u.ns = :ns AND u.name = used.name;

-- name: listed_obstacles
-- include: listed_jobs
SELECT seq, id, state, EXISTS (SELECT 1 FROM tag WHERE tag.seq = chosen.seq AND name = 'keep') AS is_kept,
    EXISTS (SELECT 1 FROM tag WHERE tag.seq = chosen.seq AND name = 'unfetched') AS is_unfetched, (
    SELECT w.id FROM dependency d JOIN invocation w ON w.ns = d.ns AND w.id = d.id
    WHERE d.ns = :ns AND d.needs = chosen.id AND w.state IN ('queued', 'running') LIMIT 1) AS waiter
FROM chosen;

-- name: drop_job_uses
DELETE FROM content_use WHERE ns = :ns AND owner = :id AND kind IN ('job', 'checkpoint');

-- name: keep_note
-- Change a server's note, and keep it from expiring before :until.
UPDATE journal SET stem = :stem, posted_at = :until WHERE ns = :ns AND id = :id;

-- name: cell_jobs
-- The jobs of `%%lakeshore run`, newest first.
SELECT i.id, i.state, i.owned_by, t.name AS code FROM tag t CROSS JOIN invocation i
WHERE t.ns = :ns AND t.name >= 'cell:' AND t.name < 'cell;' AND i.seq = t.seq ORDER BY t.seq DESC;

-- name: content_bytes
-- Content that has been received into rows is a part of the database's own size.
SELECT coalesce(sum(size), 0) AS n, coalesce(sum(received), 0) AS in_rows FROM content WHERE stored = 1;

-- name: large_jobs
-- The candidates for the largest jobs, at a cost that does not depend on the number of jobs. Each content counts for
-- one of its jobs, and only the newest payloads and frames are read.
SELECT id FROM (
    SELECT (SELECT u.owner FROM content_use u
        WHERE u.ns = :ns AND u.name = c.name AND u.kind IN ('job', 'checkpoint') LIMIT 1) AS id, size
    FROM content c WHERE ns = :ns
    UNION ALL
    SELECT (SELECT id FROM invocation i WHERE i.seq = p.seq AND i.ns = :ns), sum(size)
    FROM (SELECT seq, length(body) AS size FROM payload ORDER BY seq DESC LIMIT 2000) AS p GROUP BY seq
    UNION ALL
    SELECT (SELECT stem FROM journal j WHERE j.jid = f.jid AND j.ns = :ns), sum(size)
    FROM (SELECT jid, length(body) AS size FROM frame ORDER BY jid DESC LIMIT 5000) AS f GROUP BY jid
) AS parts WHERE id IS NOT NULL GROUP BY id ORDER BY sum(size) DESC LIMIT :n;
