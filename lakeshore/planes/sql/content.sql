-- The statements of the content store, for every engine; see planes/store/content.py.
-- The kind 'schedule' is passed as the parameter :schedule, because for PostgreSQL a literal is rewritten as a table name.

-- name: hold_content
-- Create the row if it does not exist, and lock it, so that a prune cannot delete it before its use is committed.
INSERT INTO content (ns, name, size, received, stored) VALUES (:ns, :name, :size, 0, 0)
ON CONFLICT (ns, name) DO UPDATE SET size = excluded.size RETURNING received, stored;

-- name: add_use
-- Updating the time stops a concurrent prune from deleting the use as that of an earlier job with the same id.
INSERT INTO content_use (ns, owner, kind, name, held_at) VALUES (:ns, :owner, :kind, :name, :now)
ON CONFLICT (ns, owner, kind, name) DO UPDATE SET held_at = excluded.held_at;

-- name: content_state
SELECT received, stored FROM content WHERE ns = :ns AND name = :name;

-- name: usable_content
-- If a schedule's data is damaged, its job is still submitted and then fails. An error here would stop all schedules.
SELECT 1 FROM content WHERE ns = :ns AND name = :name AND (stored = 1 OR EXISTS (
    SELECT 1 FROM content_use u WHERE u.ns = :ns AND u.name = :name AND u.kind = :schedule))

-- name: advance_content
UPDATE content SET received = received + :n WHERE ns = :ns AND name = :name AND stored = 0 AND received = :start;

-- name: put_piece
INSERT INTO content_piece (ns, name, start, body) VALUES (:ns, :name, :start, :body);

-- name: mark_stored
UPDATE content SET stored = 1 WHERE ns = :ns AND name = :name;

-- name: piece_at
-- The piece that contains the byte at :start, if the content is complete.
SELECT start, body FROM content_piece
WHERE ns = :ns AND name = :name AND start <= :start
    AND EXISTS (SELECT 1 FROM content WHERE ns = :ns AND name = :name AND received = size)
ORDER BY start DESC LIMIT 1;

-- name: has_pieces
SELECT 1 FROM content_piece WHERE ns = :ns AND name = :name LIMIT 1;

-- name: in_rows
SELECT name FROM content_piece WHERE ns = :ns AND start = 0;

-- name: reset_content
UPDATE content SET stored = 0, received = 0 WHERE ns = :ns AND name = :name;

-- name: doubt_content
-- Have the next writer verify the rows and replace them. They stay readable, in case the rest is still being restored.
UPDATE content SET stored = 0 WHERE ns = :ns AND name = :name;

-- name: drop_pieces
DELETE FROM content_piece WHERE ns = :ns AND name = :name;

-- name: drop_content
DELETE FROM content WHERE ns = :ns AND name = :name;

-- name: used_by
SELECT name FROM content_use WHERE ns = :ns AND owner = :owner AND kind = :kind ORDER BY name;

-- name: drop_use
DELETE FROM content_use WHERE ns = :ns AND owner = :owner AND kind = :kind AND name = :name;

-- name: is_used
SELECT 1 FROM content_use WHERE ns = :ns AND name = :name LIMIT 1;

-- name: uses_of
SELECT kind, owner FROM content_use WHERE ns = :ns AND name = :name;

-- name: content_names
SELECT name FROM content WHERE ns = :ns;

-- name: uploads
SELECT owner, max(held_at) AS held_at FROM content_use WHERE ns = :ns AND kind = 'upload' GROUP BY owner;

-- name: drop_dead_uses
DELETE FROM content_use WHERE ns = :ns AND held_at <= :cut AND CASE kind
    WHEN 'job' THEN NOT EXISTS (SELECT 1 FROM invocation i WHERE i.ns = :ns AND i.id = owner)
    WHEN 'checkpoint' THEN NOT EXISTS (
        SELECT 1 FROM invocation i WHERE i.ns = :ns AND i.id = owner AND i.state <> 'succeeded')
    WHEN :schedule THEN NOT EXISTS (SELECT 1 FROM schedule s WHERE s.ns = :ns AND s.name = owner) END;

-- name: unused_content
SELECT name FROM content c
WHERE ns = :ns AND NOT EXISTS (SELECT 1 FROM content_use u WHERE u.ns = :ns AND u.name = c.name);

-- name: lock_claimable
-- Whether a row can still be claimed; on PostgreSQL it is locked, too.
SELECT 1 FROM invocation
WHERE seq = :seq AND ((state = 'queued' AND not_before IS NULL) OR (state = 'running' AND lease_until <= :mono))

-- name: has_content
SELECT 1 FROM content_use WHERE ns = :ns LIMIT 1;
