-- Job listings, newest first. A listing contains the rows with :first <= seq < :before.

-- name: list
-- NOT INDEXED makes this scan the table backwards from the newest row, until the limit or for :window rows.
-- include: columns
FROM invocation NOT INDEXED
WHERE ns = :ns AND (:queue IS NULL OR queue = :queue) AND (:state IS NULL OR state = :state)
    AND (:owner IS NULL OR owned_by = :owner)
    AND seq >= max(:first, min(:before, (SELECT max(seq) FROM invocation) + 1) - :window) AND seq < :before
ORDER BY seq DESC LIMIT :limit;

-- name: list_rare
-- Like list, for jobs that are rare among the newest rows. It uses the four indexes and sorts. :queues is JSON.
-- include: columns
FROM invocation NOT INDEXED WHERE seq IN (
    SELECT seq FROM (
        SELECT seq FROM invocation
        WHERE ns = :ns AND queue IN (SELECT value FROM json_each(:queues)) AND state = 'queued' AND not_before IS NULL
            AND (:state IS NULL OR :state = 'queued')
        UNION ALL
        SELECT seq FROM invocation
        WHERE ns = :ns AND queue IN (SELECT value FROM json_each(:queues)) AND state = 'queued' AND not_before IS NOT NULL
            AND (:state IS NULL OR :state = 'queued')
        UNION ALL
        SELECT seq FROM invocation
        WHERE ns = :ns AND queue IN (SELECT value FROM json_each(:queues)) AND state = 'running'
            AND (:state IS NULL OR :state = 'running')
        UNION ALL
        SELECT seq FROM invocation
        WHERE ns = :ns AND queue IN (SELECT value FROM json_each(:queues)) AND state = 'succeeded'
            AND state IN ('succeeded', 'failed', 'cancelled') AND (:state IS NULL OR :state = 'succeeded')
        UNION ALL
        SELECT seq FROM invocation
        WHERE ns = :ns AND queue IN (SELECT value FROM json_each(:queues)) AND state = 'failed'
            AND state IN ('succeeded', 'failed', 'cancelled') AND (:state IS NULL OR :state = 'failed')
        UNION ALL
        SELECT seq FROM invocation
        WHERE ns = :ns AND queue IN (SELECT value FROM json_each(:queues)) AND state = 'cancelled'
            AND state IN ('succeeded', 'failed', 'cancelled') AND (:state IS NULL OR :state = 'cancelled')) AS each
    WHERE seq >= :first AND seq < :before
        AND (:owner IS NULL OR :owner = (SELECT owned_by FROM invocation i WHERE i.seq = each.seq))
    ORDER BY seq DESC LIMIT :limit)
ORDER BY seq DESC;

-- name: list_running
-- Like list, for the few running jobs. It uses the index of leases and sorts.
-- include: columns
FROM invocation INDEXED BY leased
WHERE ns = :ns AND (:queue IS NULL OR queue = :queue) AND state = 'running' AND seq >= :first AND seq < :before
    AND (:owner IS NULL OR owned_by = :owner)
ORDER BY seq DESC LIMIT :limit;

-- name: list_tagged
-- Like list, for the rows with a tag. Envelopes of up to :most bytes are included.
-- include: columns
, seq, CASE WHEN :most > 0 THEN coalesce(envelope, (
    SELECT body FROM payload WHERE payload.seq = tagged AND part = 'envelope' AND length(body) <= :most)) END
    AS envelope
FROM (SELECT seq AS tagged FROM tag WHERE ns = :ns AND name = :tag AND seq >= :first AND seq < :before) AS found
CROSS JOIN invocation ON seq = tagged
WHERE (:queue IS NULL OR queue = :queue) AND (:state IS NULL OR state = :state)
    AND (:owner IS NULL OR owned_by = :owner)
ORDER BY tagged DESC LIMIT :limit;

-- name: list_traced
-- Like list, for the rows whose envelope contains the traces of a search. The caller verifies each returned envelope.
-- Envelopes larger than :most bytes are not read. The positional arguments start at least 8 bytes after the key `args`
-- (:args), and are followed by the options, which contain their names.
-- include: columns
, seq, coalesce(envelope, body) AS envelope
FROM invocation NOT INDEXED LEFT JOIN (
    SELECT seq AS owner, body FROM payload WHERE part = 'envelope' AND length(body) <= :most) AS large
    ON envelope IS NULL AND owner = seq
WHERE ns = :ns AND (:queue IS NULL OR queue = :queue) AND (:state IS NULL OR state = :state)
    AND (:owner IS NULL OR owned_by = :owner)
    AND seq >= :first AND seq < :before
    AND instr(coalesce(envelope, body), :piece) > 0
    AND (:pair IS NULL OR instr(coalesce(envelope, body), :pair) > 0 OR (
        instr(substr(coalesce(envelope, body), instr(coalesce(envelope, body), :args) + 8), :piece) > 0
        AND instr(substr(coalesce(envelope, body), instr(coalesce(envelope, body), :args)), :argument) > 0))
ORDER BY seq DESC LIMIT :limit;

-- name: queues_of
-- The queues that have queued or finished jobs, found by a skip scan of the indexes.
WITH RECURSIVE each (queue) AS (
    SELECT ''
    UNION ALL
    SELECT (SELECT min(next) FROM (
        SELECT min(queue) AS next FROM invocation
        WHERE ns = :ns AND state = 'queued' AND not_before IS NULL AND queue > each.queue
        UNION ALL
        SELECT min(queue) FROM invocation
        WHERE ns = :ns AND state = 'queued' AND not_before IS NOT NULL AND queue > each.queue
        UNION ALL
        SELECT min(queue) FROM invocation
        WHERE ns = :ns AND state IN ('succeeded', 'failed', 'cancelled') AND queue > each.queue))
    FROM each WHERE each.queue IS NOT NULL
)
SELECT queue FROM each WHERE queue <> '';

-- name: known_tags
-- The distinct tags, found by a skip scan of the index.
WITH RECURSIVE each (name) AS (
    SELECT ''
    UNION ALL
    SELECT (SELECT min(name) FROM tag WHERE ns = :ns AND tag.name > each.name) FROM each WHERE each.name IS NOT NULL
)
SELECT name FROM each WHERE name <> '' LIMIT 1000;

-- name: listed_ids
SELECT value AS id FROM json_each(:ids)

-- name: database_bytes
-- The size of the pages in use. has_pieces says that this includes the table content_piece.
SELECT (page_count - freelist_count) * page_size AS n, 1 AS has_pieces
FROM pragma_page_count, pragma_freelist_count, pragma_page_size;
