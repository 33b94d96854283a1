-- The statements with which `lakeshore backup` puts content into its copy; see planes/sqlite/backup_content.py.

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

-- name: create_blobs
-- The files of a server's storage; see planes/sqlite/backup_blobs.py.
CREATE TABLE IF NOT EXISTS lakeshore_backup_blob (name TEXT, n INTEGER, body BLOB, PRIMARY KEY (name, n));

-- name: has_blobs
SELECT 1 FROM sqlite_schema WHERE name = 'lakeshore_backup_blob';

-- name: drop_blob
DELETE FROM lakeshore_backup_blob WHERE name = :name;

-- name: put_blob_part
INSERT INTO lakeshore_backup_blob VALUES (:name, :n, :body);

-- name: blob_names
SELECT DISTINCT name FROM lakeshore_backup_blob ORDER BY name;

-- name: blob_part
SELECT body FROM lakeshore_backup_blob WHERE name = :name AND n = :n;

-- name: drop_blobs
DROP TABLE IF EXISTS lakeshore_backup_blob;
