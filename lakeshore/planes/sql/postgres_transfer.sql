-- The statements of `lakeshore migrate` for PostgreSQL, with the same names as in sqlite_transfer.sql. COPY is fastest
-- for many rows, but takes no parameters, so the parameters of a read are passed as session settings (`select`).

-- name: session
-- Rows are read in the order of an index, so that no table is sorted or hashed. A transfer may take long.
SET enable_seqscan = off; SET enable_bitmapscan = off; SET enable_hashjoin = off; SET enable_sort = off;
SET enable_mergejoin = off; SET enable_nestloop = on; SET max_parallel_workers_per_gather = 0; SET jit = off;
SET statement_timeout = 0; SET idle_in_transaction_session_timeout = 0;
SET client_min_messages = warning; SET lakeshore.mover = 'yes';

-- name: lock_transfer
-- Only one transfer at a time may work in a database. The lock also reveals if two URLs refer to the same database.
SELECT pg_try_advisory_lock(7809632846571370);

-- name: begin
BEGIN;

-- name: begin_quick
-- A batch that a crash loses is copied again. The last commit waits for the disk.
BEGIN; SET LOCAL synchronous_commit = off;

-- name: begin_locked
-- The locks come first: the next statement takes the snapshot, and nobody can write after it. Whoever writes
-- to content_piece writes to content too.
BEGIN ISOLATION LEVEL REPEATABLE READ;
LOCK TABLE lakeshore.invocation, lakeshore.payload, lakeshore.journal, lakeshore.frame, lakeshore.worker,
    lakeshore.content, lakeshore.content_use IN SHARE ROW EXCLUSIVE MODE;

-- name: commit
COMMIT;

-- name: rollback
ROLLBACK;

-- name: select
SELECT set_config('lakeshore.ns', coalesce(%(ns)s::text, ''), false),
    set_config('lakeshore.reserved', %(reserved)s::text, false),
    set_config('lakeshore.tokens', %(tokens)s::text, false);

-- name: rows_invocation
COPY (
    SELECT ns, {columns}
    FROM lakeshore.invocation
    WHERE (SELECT current_setting('lakeshore.ns')) = '' OR ns = (SELECT current_setting('lakeshore.ns'))
        OR (ns = (SELECT current_setting('lakeshore.reserved')) AND (queue = 'storage'
            OR id = ANY ((SELECT string_to_array(current_setting('lakeshore.tokens'), ','))::text[])))
    ORDER BY seq
) TO STDOUT (FORMAT BINARY);

-- name: rows_payload
COPY (
    SELECT i.ns, p.seq, p.part, p.body
    FROM lakeshore.payload p LEFT JOIN lakeshore.invocation i ON i.seq = p.seq
    WHERE (SELECT current_setting('lakeshore.ns')) = '' OR i.ns = (SELECT current_setting('lakeshore.ns'))
        OR (i.ns = (SELECT current_setting('lakeshore.reserved')) AND (i.queue = 'storage'
            OR i.id = ANY ((SELECT string_to_array(current_setting('lakeshore.tokens'), ','))::text[])))
    ORDER BY p.seq, p.part
) TO STDOUT (FORMAT BINARY);

-- name: rows_journal
-- A journal is identified by its sequence value. In the table, that value is negated for a topic and prefixed with a day
-- for a job, to select the partition (postgres_migrations.sql, step 5). Transferred journals have neither.
COPY (
    SELECT ns, number, ns, id, stem, next_seq, trimmed_to, attempt_seq, closed, posted_at
    FROM (
        SELECT *, CASE WHEN jid < 0 THEN -jid ELSE jid & 1099511627775 END AS number FROM lakeshore.journal) j
    WHERE (SELECT current_setting('lakeshore.ns')) = '' OR ns = (SELECT current_setting('lakeshore.ns'))
        OR (ns = (SELECT current_setting('lakeshore.reserved')) AND (
            id = ANY ((SELECT string_to_array(current_setting('lakeshore.tokens'), ','))::text[])
            OR (SELECT current_setting('lakeshore.ns')) = (SELECT i.ns FROM lakeshore.invocation i
                WHERE i.seq = substring(j.id FROM '-row-([0-9]{{1,18}})$')::bigint)))
    ORDER BY number
) TO STDOUT (FORMAT BINARY);

-- name: rows_frame
-- Only the journals are sorted; the frames of each come in the order of their key. Frames of pruned journals are
-- not read: they are dropped with their day.
COPY (
    SELECT j.ns, j.number, f.seq, f.body
    FROM (
        SELECT ns, id, jid, CASE WHEN jid < 0 THEN -jid ELSE jid & 1099511627775 END AS number
        FROM lakeshore.journal ORDER BY number) j
    JOIN lakeshore.frame f ON f.jid = j.jid
    WHERE (SELECT current_setting('lakeshore.ns')) = '' OR j.ns = (SELECT current_setting('lakeshore.ns'))
        OR (j.ns = (SELECT current_setting('lakeshore.reserved')) AND (
            j.id = ANY ((SELECT string_to_array(current_setting('lakeshore.tokens'), ','))::text[])
            OR (SELECT current_setting('lakeshore.ns')) = (SELECT i.ns FROM lakeshore.invocation i
                WHERE i.seq = substring(j.id FROM '-row-([0-9]{{1,18}})$')::bigint)))
    ORDER BY j.number, f.seq
) TO STDOUT (FORMAT BINARY);

-- name: rows
-- The rows of any other table. `Table.statement` fills in the names in braces.
COPY (
    SELECT ns, {columns}
    FROM lakeshore.{table}
    WHERE (SELECT current_setting('lakeshore.ns')) = '' OR ns = (SELECT current_setting('lakeshore.ns'))
    ORDER BY {key}
) TO STDOUT (FORMAT BINARY);

-- name: types
SELECT {columns} FROM lakeshore.{table} LIMIT 0;

-- name: tokens
SELECT id, coalesce(envelope, (
    SELECT body FROM lakeshore.payload p WHERE p.seq = i.seq AND part = 'envelope'))
FROM lakeshore.invocation i WHERE ns = %(reserved)s::text AND queue = 'tokens';

-- name: counts
SELECT (SELECT count(*) FROM lakeshore.invocation), (SELECT count(*) FROM lakeshore.payload),
    (SELECT count(*) FROM lakeshore.journal), (SELECT count(*) FROM lakeshore.frame),
    (SELECT count(*) FROM lakeshore.dependency), (SELECT count(*) FROM lakeshore.queue_limit),
    (SELECT count(*) FROM lakeshore.schedule), (SELECT count(*) FROM lakeshore.tag),
    (SELECT count(*) FROM lakeshore.name_limit),
    (SELECT count(*) FROM lakeshore.job_name),
    (SELECT count(*) FROM lakeshore.content),
    (SELECT count(*) FROM lakeshore.content_use),
    (SELECT count(*) FROM lakeshore.content_piece);

-- name: counts_of
SELECT (SELECT count(*) FROM lakeshore.invocation WHERE ns = %(ns)s::text), 0,
    (SELECT count(*) FROM lakeshore.journal WHERE ns = %(ns)s::text), (SELECT count(*) FROM lakeshore.frame),
    (SELECT count(*) FROM lakeshore.dependency WHERE ns = %(ns)s::text),
    (SELECT count(*) FROM lakeshore.queue_limit WHERE ns = %(ns)s::text),
    (SELECT count(*) FROM lakeshore.schedule WHERE ns = %(ns)s::text),
    (SELECT count(*) FROM lakeshore.tag WHERE ns = %(ns)s::text),
    (SELECT count(*) FROM lakeshore.name_limit WHERE ns = %(ns)s::text),
    (SELECT count(*) FROM lakeshore.job_name WHERE ns = %(ns)s::text),
    (SELECT count(*) FROM lakeshore.content WHERE ns = %(ns)s::text),
    (SELECT count(*) FROM lakeshore.content_use WHERE ns = %(ns)s::text),
    (SELECT count(*) FROM lakeshore.content_piece WHERE ns = %(ns)s::text);

-- name: high
SELECT coalesce(pg_sequence_last_value(pg_get_serial_sequence('lakeshore.invocation', 'seq')::regclass), 0),
    coalesce(pg_sequence_last_value(pg_get_serial_sequence('lakeshore.journal', 'jid')::regclass), 0);

-- name: last
SELECT coalesce((SELECT max(seq) FROM lakeshore.invocation), 0),
    coalesce((SELECT max(CASE WHEN jid < 0 THEN -jid ELSE jid & 1099511627775 END) FROM lakeshore.journal), 0);

-- name: set_high
-- A sequence cannot be set to 0, only to its start.
SELECT setval(pg_get_serial_sequence('lakeshore.invocation', 'seq'), greatest(%(seq)s::bigint, 1), %(seq)s::bigint > 0),
    setval(pg_get_serial_sequence('lakeshore.journal', 'jid'), greatest(%(jid)s::bigint, 1), %(jid)s::bigint > 0);

-- name: running
SELECT ns, id, queue, worker_id FROM lakeshore.invocation
WHERE state = 'running' AND lease_until > extract(epoch FROM clock_timestamp())::float8
    AND (%(ns)s::text IS NULL OR ns = %(ns)s::text)
LIMIT 1000;

-- name: present
SELECT ns, worker_id, queue, host, pid, seen_at FROM lakeshore.worker
WHERE seen_at > extract(epoch FROM clock_timestamp())::float8 - %(seconds)s::float8
    AND (%(ns)s::text IS NULL OR ns = %(ns)s::text)
ORDER BY seen_at DESC LIMIT 1000;

-- name: put
COPY lakeshore.{table} ({columns}) FROM STDIN (FORMAT BINARY);

-- name: remove
DELETE FROM lakeshore.{table} WHERE ({key}) = ({key_values});

-- name: has_note
SELECT 1 FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = 'lakeshore' AND c.relname = 'moving';

-- name: step
SELECT max(version) FROM lakeshore.migration;

-- name: read_note
SELECT kind, other, ns, at FROM lakeshore.moving;

-- name: closed_message
SELECT said FROM lakeshore.moving;

-- name: close
-- A program that opens the database later finds an unknown version. One that already has it open is rejected by a trigger
-- at its next write. The triggers exempt the session of the transfer (lakeshore.mover).
CREATE TABLE lakeshore.moving (kind text NOT NULL, other text NOT NULL, ns text, at float8 NOT NULL, said text NOT NULL);
GRANT SELECT ON lakeshore.moving TO PUBLIC;
INSERT INTO lakeshore.schema_version (version) VALUES (2147483647);
CREATE FUNCTION lakeshore.refuse_moved() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF coalesce(current_setting('lakeshore.mover', true), '') <> 'yes' THEN
        RAISE EXCEPTION USING ERRCODE = 'LK001', MESSAGE = (SELECT said FROM lakeshore.moving);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER moving BEFORE INSERT OR UPDATE OR DELETE ON lakeshore.invocation
    FOR EACH STATEMENT EXECUTE FUNCTION lakeshore.refuse_moved();
CREATE TRIGGER moving BEFORE INSERT OR UPDATE OR DELETE ON lakeshore.journal
    FOR EACH STATEMENT EXECUTE FUNCTION lakeshore.refuse_moved();
CREATE TRIGGER moving BEFORE INSERT OR UPDATE OR DELETE ON lakeshore.frame
    FOR EACH STATEMENT EXECUTE FUNCTION lakeshore.refuse_moved();
CREATE TRIGGER moving BEFORE INSERT OR UPDATE OR DELETE ON lakeshore.worker
    FOR EACH STATEMENT EXECUTE FUNCTION lakeshore.refuse_moved();
CREATE TRIGGER moving BEFORE INSERT OR UPDATE OR DELETE ON lakeshore.content
    FOR EACH STATEMENT EXECUTE FUNCTION lakeshore.refuse_moved();
CREATE TRIGGER moving BEFORE INSERT OR UPDATE OR DELETE ON lakeshore.content_use
    FOR EACH STATEMENT EXECUTE FUNCTION lakeshore.refuse_moved();

-- name: clear
-- Moving back copies everything again, because the existing journals have different numbers.
TRUNCATE lakeshore.invocation, lakeshore.payload, lakeshore.journal, lakeshore.frame, lakeshore.dependency,
    lakeshore.queue_limit, lakeshore.schedule, lakeshore.tag, lakeshore.name_limit, lakeshore.job_name,
    lakeshore.content, lakeshore.content_use, lakeshore.content_piece;

-- name: write_note
INSERT INTO lakeshore.moving (kind, other, ns, at, said)
VALUES (%(kind)s::text, %(other)s::text, %(ns)s::text, %(at)s::float8, %(said)s::text);

-- name: delete_note
DELETE FROM lakeshore.moving;

-- name: open
DROP TRIGGER moving ON lakeshore.invocation;
DROP TRIGGER moving ON lakeshore.journal;
DROP TRIGGER moving ON lakeshore.frame;
DROP TRIGGER moving ON lakeshore.worker;
DROP TRIGGER moving ON lakeshore.content;
DROP TRIGGER moving ON lakeshore.content_use;
DROP FUNCTION lakeshore.refuse_moved();
DROP TABLE lakeshore.moving;
DELETE FROM lakeshore.schema_version WHERE version = 2147483647;

-- name: gather
-- The planner has no statistics of tables that were just filled.
ANALYZE lakeshore.invocation, lakeshore.payload, lakeshore.journal, lakeshore.frame, lakeshore.content,
    lakeshore.content_use, lakeshore.content_piece;
