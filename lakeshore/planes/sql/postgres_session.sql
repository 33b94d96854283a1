-- The settings of a session.

-- name: marked
-- NULL behind a pooler, which does not pass on the settings of a new session.
SELECT current_setting('lakeshore.session', true) AS setting;

-- name: stay
-- The pool, not the role, decides when an idle session ends. PostgreSQL 13 rejects this setting, so it cannot be one of
-- the startup options.
SELECT set_config('idle_session_timeout', '0', false);

-- name: settle
-- Sessions are shared behind a pooler, so each transaction applies the settings itself.
SET LOCAL synchronous_commit = on;
SET LOCAL statement_timeout = 0;
SET LOCAL lock_timeout = '30s';
SET LOCAL idle_in_transaction_session_timeout = '60s';
SET LOCAL search_path = pg_catalog;
SET LOCAL default_tablespace = '';
SET LOCAL extra_float_digits = 1;
SET LOCAL array_nulls = on;
SET LOCAL standard_conforming_strings = on;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;

-- name: end_lost
-- Terminate the session of a transaction whose connection broke, since it keeps its locks while the server waits for the
-- client. The session is found by its transaction id, because another client may be using the same process by now.
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE backend_xid = :xid::text::xid8::xid AND pid <> pg_backend_pid();

-- name: commit_lazily
-- A crash may undo this transaction, until a later commit has waited for the disk, which covers all earlier ones:
-- https://www.postgresql.org/docs/current/wal-async-commit.html
SELECT set_config('synchronous_commit', 'off', true);
