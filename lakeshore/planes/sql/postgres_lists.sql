-- The PostgreSQL versions of the statements in sqlite_lists.sql.

-- name: list
-- include: columns
FROM invocation
WHERE ns = :ns AND (:queue IS NULL OR queue = :queue) AND (:state IS NULL OR state = :state)
    AND (:owner IS NULL OR owned_by = :owner)
    AND seq >= greatest(:first, least(:before, (SELECT max(seq) FROM invocation) + 1) - :window) AND seq < :before
ORDER BY seq DESC LIMIT :limit;

-- name: list_rare
-- With more than 10,000 matching rows, scanning the newest rows is faster than sorting. Ordering by `finished_at` makes
-- the planner use the index of finished rows.
WITH wanted AS MATERIALIZED (
    SELECT ARRAY(SELECT jsonb_array_elements_text(:queues::jsonb)) AS queues,
        CASE WHEN :state IS NULL THEN ARRAY['queued', 'running', 'succeeded', 'failed', 'cancelled']
            ELSE ARRAY[:state] END AS states
), few AS MATERIALIZED (
    SELECT count(*) <= 10000 AS so FROM (
        SELECT 1 FROM invocation
        WHERE ns = :ns AND queue = ANY ((SELECT queues FROM wanted)::text[]) AND state = 'queued' AND not_before IS NULL
            AND 'queued' = ANY ((SELECT states FROM wanted)::text[])
        UNION ALL
        SELECT 1 FROM invocation
        WHERE ns = :ns AND queue = ANY ((SELECT queues FROM wanted)::text[]) AND state = 'queued' AND not_before IS NOT NULL
            AND 'queued' = ANY ((SELECT states FROM wanted)::text[])
        UNION ALL
        SELECT 1 FROM invocation
        WHERE ns = :ns AND queue = ANY ((SELECT queues FROM wanted)::text[]) AND state IN ('succeeded', 'failed', 'cancelled')
            AND state = ANY ((SELECT states FROM wanted)::text[])
        LIMIT 10001) AS counted
), found AS MATERIALIZED (
    SELECT seq FROM (
        SELECT seq FROM invocation
        WHERE ns = :ns AND queue = ANY ((SELECT queues FROM wanted)::text[]) AND state = 'queued' AND not_before IS NULL
            AND 'queued' = ANY ((SELECT states FROM wanted)::text[]) AND (SELECT so FROM few)
        UNION ALL
        SELECT seq FROM invocation
        WHERE ns = :ns AND queue = ANY ((SELECT queues FROM wanted)::text[]) AND state = 'queued' AND not_before IS NOT NULL
            AND 'queued' = ANY ((SELECT states FROM wanted)::text[]) AND (SELECT so FROM few)
        UNION ALL
        SELECT seq FROM invocation
        WHERE ns = :ns AND queue = ANY ((SELECT queues FROM wanted)::text[]) AND state = 'running'
            AND 'running' = ANY ((SELECT states FROM wanted)::text[]) AND (SELECT so FROM few)
        UNION ALL
        SELECT seq FROM wanted, unnest(queues) AS its_queue, unnest(states) AS its_state, LATERAL (
            SELECT seq FROM invocation
            WHERE ns = :ns AND queue = its_queue AND state = its_state AND state IN ('succeeded', 'failed', 'cancelled')
                AND (SELECT so FROM few)
            ORDER BY finished_at LIMIT 10000) AS ended) AS each
    WHERE seq >= :first AND seq < :before
        AND (:owner IS NULL OR :owner = (SELECT owned_by FROM invocation i WHERE i.seq = each.seq))
    ORDER BY seq DESC LIMIT :limit
), walked AS MATERIALIZED (
    SELECT seq FROM invocation
    WHERE ns = :ns AND queue = ANY ((SELECT queues FROM wanted)::text[]) AND state = ANY ((SELECT states FROM wanted)::text[])
        AND seq >= :first AND seq < :before AND (:owner IS NULL OR owned_by = :owner) AND NOT (SELECT so FROM few)
    ORDER BY seq DESC LIMIT :limit
)
-- include: columns
FROM invocation
WHERE seq = ANY (ARRAY(SELECT seq FROM found UNION ALL SELECT seq FROM walked))
ORDER BY seq DESC;

-- name: list_running
-- include: columns
FROM invocation
WHERE ns = :ns AND (:queue IS NULL OR queue = :queue) AND state = 'running' AND seq >= :first AND seq < :before
    AND (:owner IS NULL OR owned_by = :owner)
ORDER BY seq DESC LIMIT :limit;

-- name: list_tagged
-- include: columns
, seq, CASE WHEN :most > 0 THEN coalesce(envelope, (
    SELECT body FROM payload WHERE payload.seq = tagged AND part = 'envelope' AND octet_length(body) <= :most)) END
    AS envelope
FROM (SELECT seq AS tagged FROM tag WHERE ns = :ns AND name = :tag AND seq >= :first AND seq < :before) AS found
JOIN invocation ON seq = tagged
WHERE (:queue IS NULL OR queue = :queue) AND (:state IS NULL OR state = :state)
    AND (:owner IS NULL OR owned_by = :owner)
ORDER BY tagged DESC LIMIT :limit;

-- name: list_traced
-- include: columns
, seq, coalesce(envelope, body) AS envelope
FROM invocation LEFT JOIN LATERAL (
    SELECT body FROM payload
    WHERE envelope IS NULL AND payload.seq = invocation.seq AND part = 'envelope' AND octet_length(body) <= :most
    OFFSET 0) AS large ON true
WHERE ns = :ns AND (:queue IS NULL OR queue = :queue) AND (:state IS NULL OR state = :state)
    AND (:owner IS NULL OR owned_by = :owner)
    AND seq >= :first AND seq < :before
    AND position(:piece IN coalesce(envelope, body)) > 0
    AND (:pair IS NULL OR position(:pair IN coalesce(envelope, body)) > 0
        OR (position(:piece IN substr(coalesce(envelope, body), position(:args IN coalesce(envelope, body)) + 8)) > 0
            AND position(:argument IN substr(coalesce(envelope, body), position(:args IN coalesce(envelope, body)))) > 0))
ORDER BY seq DESC LIMIT :limit;

-- name: queues_of
WITH RECURSIVE each (queue) AS (
    SELECT ''::text COLLATE "C"
    UNION ALL
    SELECT (SELECT min(next) FROM (
        SELECT min(queue) AS next FROM invocation
        WHERE ns = :ns AND state = 'queued' AND not_before IS NULL AND queue > each.queue
        UNION ALL
        SELECT min(queue) FROM invocation
        WHERE ns = :ns AND state = 'queued' AND not_before IS NOT NULL AND queue > each.queue
        UNION ALL
        SELECT min(queue) FROM invocation
        WHERE ns = :ns AND state IN ('succeeded', 'failed', 'cancelled') AND queue > each.queue) AS following)
    FROM each WHERE each.queue IS NOT NULL
)
SELECT queue FROM each WHERE queue <> '';

-- name: known_tags
WITH RECURSIVE each (name) AS (
    SELECT ''::text COLLATE "C"
    UNION ALL
    SELECT (SELECT min(name) FROM tag WHERE ns = :ns AND tag.name > each.name) FROM each WHERE each.name IS NOT NULL
)
SELECT name FROM each WHERE name <> '' LIMIT 1000;

-- name: listed_ids
SELECT jsonb_array_elements_text(:ids::jsonb) COLLATE "C" AS id

-- name: database_bytes
-- The table of pieces is left out, because its size stays the same after a deletion, until the space is used again.
SELECT coalesce(sum(pg_total_relation_size(oid)), 0) AS n, 0 AS has_pieces FROM pg_class
WHERE relnamespace = 'lakeshore'::regnamespace AND relkind = 'r' AND oid <> 'content_piece'::regclass;
