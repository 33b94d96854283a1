-- The statements with which `lakeshore backup` puts content into its copy; see planes/sqlite/admin.py.

-- name: needed
-- The content of jobs and schedules, in the order of likely deletion: checkpoints first, then the oldest.
SELECT c.ns, c.name, c.stored FROM content c JOIN content_use u ON u.ns = c.ns AND u.name = c.name
WHERE u.kind <> 'upload'
GROUP BY c.ns, c.name ORDER BY max(u.kind <> 'checkpoint'), max(u.held_at);

-- name: forget_unused
DELETE FROM content_use WHERE kind = 'upload';
DELETE FROM content WHERE NOT EXISTS (SELECT 1 FROM content_use u WHERE u.ns = content.ns AND u.name = content.name);
DELETE FROM content_piece
WHERE NOT EXISTS (SELECT 1 FROM content c WHERE c.ns = content_piece.ns AND c.name = content_piece.name);

-- name: pieces
SELECT start, body FROM content_piece WHERE ns = :ns AND name = :name ORDER BY start;

-- name: mark_received
UPDATE content SET received = size, stored = 1 WHERE ns = :ns AND name = :name;

-- name: drop_blob
-- A file of a server's storage; see planes/sqlite/backup_blobs.py.
DELETE FROM frame WHERE jid IN (SELECT jid FROM journal WHERE ns = :ns AND id = :id);
DELETE FROM journal WHERE ns = :ns AND id = :id;

-- name: open_blob
INSERT INTO journal (ns, id, stem, posted_at) VALUES (:ns, :id, :stem, :until);

-- name: put_blob_part
INSERT INTO frame (jid, seq, body) VALUES (:jid, :seq, :body);
UPDATE journal SET next_seq = :seq + 1 WHERE jid = :jid;
