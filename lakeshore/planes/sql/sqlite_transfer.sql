-- The statements of `lakeshore migrate` for SQLite. They read rows in key order, with the namespace as the first column,
-- write them unchanged to another store, and close a store to all other clients.

-- name: rows_invocation
-- :ns selects one namespace and the servers' notes about its jobs (:tokens is a JSON list of ids). NULL selects all.
SELECT ns, {columns}
FROM invocation
WHERE :ns IS NULL OR ns = :ns
    OR (ns = :reserved AND (queue = 'storage' OR id IN (SELECT value FROM json_each(:tokens))))
ORDER BY seq;

-- name: rows_payload
SELECT i.ns, p.seq, p.part, p.body
FROM payload p LEFT JOIN invocation i ON i.seq = p.seq
WHERE :ns IS NULL OR i.ns = :ns
    OR (i.ns = :reserved AND (i.queue = 'storage' OR i.id IN (SELECT value FROM json_each(:tokens))))
ORDER BY p.seq, p.part;

-- name: rows_journal
SELECT ns, jid, ns, id, stem, next_seq, trimmed_to, attempt_seq, closed, posted_at
FROM journal
WHERE :ns IS NULL OR ns = :ns
    OR (ns = :reserved AND (id IN (SELECT value FROM json_each(:tokens))
        OR :ns = (SELECT i.ns FROM invocation i WHERE instr(journal.id, '-row-') > 0
            AND i.seq = CAST(substr(journal.id, instr(journal.id, '-row-') + 5) AS INTEGER))))
ORDER BY jid;

-- name: rows_frame
SELECT j.ns, f.jid, f.seq, f.body
FROM frame f JOIN journal j ON j.jid = f.jid
WHERE :ns IS NULL OR j.ns = :ns
    OR (j.ns = :reserved AND (j.id IN (SELECT value FROM json_each(:tokens))
        OR :ns = (SELECT i.ns FROM invocation i WHERE instr(j.id, '-row-') > 0
            AND i.seq = CAST(substr(j.id, instr(j.id, '-row-') + 5) AS INTEGER))))
ORDER BY f.jid, f.seq;

-- name: rows
-- The rows of any other table. `Table.statement` fills in the names in braces.
SELECT ns, {columns} FROM {table} WHERE :ns IS NULL OR ns = :ns ORDER BY {key};

-- name: pieces
SELECT start, body FROM content_piece WHERE ns = :ns AND name = :name ORDER BY start;

-- name: tokens
SELECT id, coalesce(envelope, (SELECT body FROM payload p WHERE p.seq = invocation.seq AND part = 'envelope'))
FROM invocation WHERE ns = :reserved AND queue = 'tokens';

-- name: counts
-- Content that is stored in a file is counted as the number of pieces in which it is moved.
SELECT (SELECT count(*) FROM invocation), (SELECT count(*) FROM payload),
    (SELECT count(*) FROM journal), (SELECT count(*) FROM frame),
    (SELECT count(*) FROM dependency), (SELECT count(*) FROM queue_limit), (SELECT count(*) FROM schedule),
    (SELECT count(*) FROM tag),
    (SELECT count(*) FROM name_limit),
    (SELECT count(*) FROM job_name),
    (SELECT count(*) FROM content), (SELECT count(*) FROM content_use),
    (SELECT count(*) FROM content_piece) + (
        SELECT coalesce(sum((size - 1) / :piece_bytes + 1), 0) FROM content c
        WHERE stored = 1 AND NOT EXISTS (SELECT 1 FROM content_piece p WHERE p.ns = c.ns AND p.name = c.name));

-- name: counts_of
-- Rows are counted for one namespace if an index allows that. Frames are counted across all namespaces.
SELECT (SELECT count(*) FROM invocation WHERE ns = :ns), 0, (SELECT count(*) FROM journal WHERE ns = :ns),
    (SELECT count(*) FROM frame), (SELECT count(*) FROM dependency WHERE ns = :ns),
    (SELECT count(*) FROM queue_limit WHERE ns = :ns), (SELECT count(*) FROM schedule WHERE ns = :ns),
    (SELECT count(*) FROM tag WHERE ns = :ns),
    (SELECT count(*) FROM name_limit WHERE ns = :ns),
    (SELECT count(*) FROM job_name WHERE ns = :ns),
    (SELECT count(*) FROM content WHERE ns = :ns), (SELECT count(*) FROM content_use WHERE ns = :ns),
    (SELECT count(*) FROM content_piece WHERE ns = :ns) + (
        SELECT coalesce(sum((size - 1) / :piece_bytes + 1), 0) FROM content c
        WHERE ns = :ns AND stored = 1
            AND NOT EXISTS (SELECT 1 FROM content_piece p WHERE p.ns = c.ns AND p.name = c.name));

-- name: high
-- The highest numbers ever assigned to a job and to a journal, even if those were deleted.
SELECT coalesce((SELECT seq FROM sqlite_sequence WHERE name = 'invocation'), 0),
    coalesce((SELECT seq FROM sqlite_sequence WHERE name = 'journal'), 0);

-- name: last
SELECT coalesce((SELECT max(seq) FROM invocation), 0), coalesce((SELECT max(jid) FROM journal), 0);

-- name: forget_high
DELETE FROM sqlite_sequence WHERE name IN ('invocation', 'journal');

-- name: set_high
INSERT INTO sqlite_sequence (name, seq) VALUES ('invocation', :seq), ('journal', :jid);

-- name: running
SELECT ns, id, queue, worker_id FROM invocation
WHERE state = 'running' AND lease_boot = :boot AND lease_until > :mono AND (:ns IS NULL OR ns = :ns)
LIMIT 1000;

-- name: present
SELECT ns, worker_id, queue, host, pid, seen_at FROM worker
WHERE seen_at > :now - :seconds AND (:ns IS NULL OR ns = :ns) ORDER BY seen_at DESC LIMIT 1000;

-- name: put
INSERT INTO {table} ({columns}) VALUES ({values});

-- name: remove
DELETE FROM {table} WHERE ({key}) = ({key_values});

-- name: has_note
-- In a file that is not closed, a table of this name is another program's.
SELECT 1 FROM sqlite_schema, pragma_user_version WHERE type = 'table' AND name = 'moving' AND user_version = 2147483647;

-- name: read_note
SELECT kind, other, ns, at FROM moving;

-- name: closed_message
SELECT said FROM moving;

-- name: close
-- A plane that opens the file later finds an unknown version. A plane that already has it open is rejected by a trigger
-- at its next write. The connection of the transfer has triggers disabled.
CREATE TABLE moving (kind TEXT NOT NULL, other TEXT NOT NULL, ns TEXT, at REAL NOT NULL, said TEXT NOT NULL) STRICT;
PRAGMA user_version = 2147483647;

-- name: add_triggers
-- The message is a literal. With an expression, SQLite before 3.47 could not even read another program's tables.
CREATE TRIGGER moving_1 BEFORE INSERT ON invocation BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_2 BEFORE UPDATE ON invocation BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_3 BEFORE DELETE ON invocation BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_4 BEFORE INSERT ON journal BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_5 BEFORE UPDATE ON journal BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_6 BEFORE DELETE ON journal BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_7 BEFORE INSERT ON frame BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_8 BEFORE DELETE ON frame BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_9 BEFORE INSERT ON worker BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_10 BEFORE UPDATE ON worker BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_11 BEFORE INSERT ON content BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_12 BEFORE UPDATE ON content BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_13 BEFORE DELETE ON content BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_14 BEFORE INSERT ON content_use BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_15 BEFORE UPDATE ON content_use BEGIN SELECT RAISE(ABORT, {said}); END;
CREATE TRIGGER moving_16 BEFORE DELETE ON content_use BEGIN SELECT RAISE(ABORT, {said}); END;

-- name: write_note
INSERT INTO moving (kind, other, ns, at, said) VALUES (:kind, :other, :ns, :at, :said);

-- name: delete_note
DELETE FROM moving;

-- name: drop_triggers
DROP TRIGGER IF EXISTS moving_1;
DROP TRIGGER IF EXISTS moving_2;
DROP TRIGGER IF EXISTS moving_3;
DROP TRIGGER IF EXISTS moving_4;
DROP TRIGGER IF EXISTS moving_5;
DROP TRIGGER IF EXISTS moving_6;
DROP TRIGGER IF EXISTS moving_7;
DROP TRIGGER IF EXISTS moving_8;
DROP TRIGGER IF EXISTS moving_9;
DROP TRIGGER IF EXISTS moving_10;
DROP TRIGGER IF EXISTS moving_11;
DROP TRIGGER IF EXISTS moving_12;
DROP TRIGGER IF EXISTS moving_13;
DROP TRIGGER IF EXISTS moving_14;
DROP TRIGGER IF EXISTS moving_15;
DROP TRIGGER IF EXISTS moving_16;

-- name: open
DROP TABLE moving;

-- name: commit
COMMIT;
