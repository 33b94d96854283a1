-- What `lakeshore doctor` and `lakeshore backup` read about content, in every engine and all namespaces.

-- name: contents
-- Each content, the number of its bytes that are stored in rows, and whether a job or a schedule uses it.
SELECT c.ns, c.name, c.stored, c.received,
    (SELECT coalesce(sum(length(p.body)), 0) FROM content_piece p WHERE p.ns = c.ns AND p.name = c.name)
        AS row_bytes,
    EXISTS (SELECT 1 FROM content_use u WHERE u.ns = c.ns AND u.name = c.name AND u.kind <> 'upload') AS is_used
FROM content c;

-- name: users
-- The jobs and schedules that use a content, with unfinished jobs first. The kind of a schedule is not spelled out,
-- because for PostgreSQL it would be rewritten as a table name.
SELECT u.kind, u.owner, i.state FROM content_use u
LEFT JOIN invocation i ON u.kind IN ('job', 'checkpoint') AND i.ns = u.ns AND i.id = u.owner
WHERE u.ns = :ns AND u.name = :name AND (u.kind NOT IN ('job', 'checkpoint', 'upload') OR i.state IS NOT NULL)
ORDER BY i.finished_at IS NOT NULL, u.held_at DESC, u.owner;

-- name: is_kept
-- Whether a content was once stored completely, and a job or a schedule uses it.
SELECT 1 FROM content c WHERE c.ns = :ns AND c.name = :name AND (c.stored = 1 OR c.received = c.size)
    AND EXISTS (SELECT 1 FROM content_use u WHERE u.ns = :ns AND u.name = :name AND u.kind <> 'upload');

-- name: bodies
-- The envelope and the result of a job.
SELECT envelope AS body FROM invocation WHERE ns = :ns AND id = :id
UNION ALL
SELECT result FROM invocation WHERE ns = :ns AND id = :id
UNION ALL
SELECT p.body FROM invocation i JOIN payload p ON p.seq = i.seq WHERE i.ns = :ns AND i.id = :id;

-- name: piece_from
SELECT start, body FROM content_piece WHERE ns = :ns AND name = :name AND start = :start;
