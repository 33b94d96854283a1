-- The statements that all engines share. Each UPDATE of `state` is one guarded transition from states.py. If the guard
-- matches no row, nothing changes. planes/store/sentinels.py explains the special values that are stored in columns.

-- name: new_owner
-- A job inherits the owner of its parent. planes/store/choice.py explains the empty owner.
coalesce(:owner, (SELECT owned_by FROM invocation WHERE :parent IS NOT NULL AND ns = :ns AND id = :parent), (
    SELECT '' FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND coalesce(not_before, -1) < 0 AND priority = :priority
        AND owned_by > '' ORDER BY owned_by LIMIT 1))

-- name: submit
-- The fence continues from that of a pruned job with the same id (`keep_fence`), whose worker may still be writing.
INSERT INTO invocation (ns, id, queue, state, priority, key, parent, submitted_at, not_before, envelope, fence, owned_by)
VALUES (:ns, :id, :queue, 'queued', :priority, :key, :parent, :now, :not_before, :envelope,
    coalesce((SELECT next_seq FROM journal WHERE ns = :ns AND id = :id || char(1)), 0),
-- include: new_owner
)
ON CONFLICT DO NOTHING;

-- name: put_payload
INSERT INTO payload (seq, part, body) VALUES (:seq, :part, :body);

-- name: find_key
SELECT id FROM invocation WHERE ns = :ns AND queue = :queue AND key = :key;

-- name: find_id
SELECT queue, coalesce(envelope, (SELECT body FROM payload p WHERE p.seq = invocation.seq AND part = 'envelope'))
    AS envelope
FROM invocation WHERE ns = :ns AND id = :id;

-- name: small_envelope
SELECT coalesce(envelope, (
    SELECT body FROM payload p
    WHERE p.seq = invocation.seq AND part = 'envelope' AND length(body) <= CAST(:largest AS bigint))) AS envelope
FROM invocation WHERE ns = :ns AND id = :id;

-- name: promote
-- Make delayed rows that are due ready. The state does not change.
UPDATE invocation SET not_before = NULL
WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before <= :now;

-- name: claim
-- An expired lease counts as a loss, unless the job was claimed in a batch (+) and may not have started. In that case
-- this claim continues the same attempt. OR FAIL applies only to SQLite; see claim_ready in sqlite.sql.
UPDATE OR FAIL invocation SET
    state = 'running', fence = fence + 1,
    attempt = attempt + CASE WHEN state = 'running' AND substr(after, 1, 1) = '+' THEN 0 ELSE 1 END,
    losses = losses + CASE WHEN state = 'running' AND coalesce(substr(after, 1, 1), '') <> '+' THEN 1 ELSE 0 END,
    worker_id = :worker, after = :after, not_before = NULL,
    lease_until = :until, lease_boot = :boot, started_at = :now
WHERE seq = :seq AND (
    (state = 'queued' AND not_before IS NULL) OR (state = 'running' AND lease_until <= :mono));

-- name: claimed
SELECT seq, id, envelope, attempt, queue, fence, owned_by FROM invocation WHERE seq = :seq;

-- name: claimed_after
-- The claims that an earlier try of a completion made. `after` contains its job id, fence and statement name.
SELECT id, envelope, attempt, queue, fence, lease_until, seq, owned_by FROM invocation
WHERE ns = :ns AND state = 'running' AND worker_id = :worker
    AND ltrim(after, '+') = :id || ':' || :fence || ':' || :ending;

-- name: payload
SELECT body FROM payload WHERE seq = :seq AND part = :part;

-- name: heartbeat
-- :mark is '+', which marks a batched job as started. It is empty if the lease is set to expire immediately.
UPDATE invocation SET state = 'running', lease_until = :until, lease_boot = :boot, after = ltrim(after, :mark)
WHERE ns = :ns AND id = :id AND state = 'running' AND worker_id = :worker AND (:fence IS NULL OR fence = :fence);

-- name: ack
UPDATE invocation SET
    state = 'succeeded', result = :result, finished_at = :now, error = NULL, traceback = NULL,
    lease_until = NULL, lease_boot = NULL
WHERE ns = :ns AND id = :id AND state = 'running' AND worker_id = :worker AND (:fence IS NULL OR fence = :fence);

-- name: nack_retry
UPDATE invocation SET
    state = 'queued', not_before = :not_before, error = :error, traceback = :traceback,
    worker_id = NULL, after = NULL, lease_until = NULL, lease_boot = NULL
WHERE ns = :ns AND id = :id AND state = 'running' AND worker_id = :worker AND (:fence IS NULL OR fence = :fence);

-- name: nack_fail
UPDATE invocation SET
    state = 'failed', error = :error, traceback = :traceback, finished_at = :now,
    lease_until = NULL, lease_boot = NULL
WHERE ns = :ns AND id = :id AND state = 'running' AND worker_id = :worker AND (:fence IS NULL OR fence = :fence);

-- name: nack_cancel
UPDATE invocation SET
    state = 'cancelled', error = :error, traceback = :traceback, finished_at = :now,
    lease_until = NULL, lease_boot = NULL
WHERE ns = :ns AND id = :id AND state = 'running' AND worker_id = :worker AND (:fence IS NULL OR fence = :fence);

-- name: interrupt
-- Whatever returns the job to its queue, or claims it again, overwrites `not_before`, so no later attempt sees this.
UPDATE invocation SET cancelled_by = :by, not_before = :interrupted_at
WHERE ns = :ns AND id = :id AND state = 'running' AND fence = :fence;

-- name: was_interrupted
-- The state does not matter, so that the retry of a completion gets the same answer.
SELECT 1 AS was_interrupted FROM invocation
WHERE ns = :ns AND id = :id AND worker_id = :worker AND (:fence IS NULL OR fence = :fence) AND not_before IS NOT NULL;

-- name: release
UPDATE invocation SET
    state = 'queued', attempt = attempt - 1, not_before = :not_before, error = coalesce(:error, error), started_at = NULL,
    worker_id = NULL, after = NULL, lease_until = NULL, lease_boot = NULL
WHERE ns = :ns AND id = :id AND state = 'running' AND worker_id = :worker AND (:fence IS NULL OR fence = :fence);

-- name: cancel
UPDATE invocation SET
    state = 'cancelled', cancelled_by = :by, finished_at = :now, lease_until = NULL, lease_boot = NULL
WHERE ns = :ns AND id = :id AND state IN ('queued', 'running');

-- name: withdraw
-- A fence of 0 means that the job was never claimed, because every claim increases it and nothing decreases it.
UPDATE invocation SET state = 'cancelled', cancelled_by = :by, finished_at = :now
WHERE ns = :ns AND id = :id AND state = 'queued' AND fence = 0;

-- name: requeue
UPDATE invocation SET
    state = 'queued', attempt = 0, losses = 0, error = NULL, traceback = NULL, result = NULL, cancelled_by = NULL,
    worker_id = NULL, after = NULL, not_before = NULL, started_at = NULL, finished_at = NULL
WHERE ns = :ns AND id = :id AND state IN ('failed', 'cancelled');

-- name: place
SELECT seq, queue FROM invocation WHERE ns = :ns AND id = :id;

-- name: holder
SELECT state, worker_id, fence, attempt FROM invocation WHERE ns = :ns AND id = :id;

-- name: row
SELECT id, ns, queue, state, priority, key,
    coalesce(result, (SELECT body FROM payload p WHERE p.seq = invocation.seq AND part = 'result')) AS result,
    error, traceback, worker_id, attempt, fence, losses, parent,
    submitted_at, not_before, lease_until, started_at, finished_at, owned_by, cancelled_by,
    (SELECT string_agg(name, ',') FROM tag WHERE tag.seq = invocation.seq) AS tags
FROM invocation WHERE ns = :ns AND id = :id;

-- name: outcome
-- The two results are separate columns, because coalesce() would copy a large one again.
SELECT state, error, traceback, result, body AS large_result
FROM invocation i LEFT JOIN payload p ON p.seq = i.seq AND part = 'result'
WHERE ns = :ns AND id = :id;

-- name: count_queued
-- This includes jobs that were claimed in a batch and have not started, whose `after` starts with a +.
SELECT
    (SELECT count(*) FROM invocation
     WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL)
  + (SELECT count(*) FROM invocation
     WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NOT NULL)
  + (SELECT count(*) FROM invocation
     WHERE ns = :ns AND queue = :queue AND state = 'running' AND substr(after, 1, 1) = '+') AS n;

-- name: count_running
SELECT count(*) AS n FROM invocation
WHERE ns = :ns AND queue = :queue AND state = 'running' AND coalesce(substr(after, 1, 1), '') <> '+';

-- name: count_ended
-- The IN list repeats the condition of the partial index, so that the index is used.
SELECT count(*) AS n FROM invocation
WHERE ns = :ns AND queue = :queue AND state IN ('succeeded', 'failed', 'cancelled') AND state = :state;

-- name: queues
SELECT queue, 'queued' AS state, count(*) AS n FROM invocation
WHERE ns = :ns AND state = 'queued' AND not_before IS NULL GROUP BY queue
UNION ALL
SELECT queue, 'queued', count(*) FROM invocation
WHERE ns = :ns AND state = 'queued' AND not_before IS NOT NULL GROUP BY queue
UNION ALL
SELECT queue, 'queued', count(*) FROM invocation
WHERE ns = :ns AND state = 'running' AND substr(after, 1, 1) = '+' GROUP BY queue
UNION ALL
SELECT queue, 'running', count(*) FROM invocation
WHERE ns = :ns AND state = 'running' AND coalesce(substr(after, 1, 1), '') <> '+' GROUP BY queue
UNION ALL
SELECT queue, state, count(*) FROM invocation
WHERE ns = :ns AND state IN ('succeeded', 'failed', 'cancelled') GROUP BY queue, state;

-- name: columns
-- The columns of a job listing, including the tags.
SELECT id, ns, queue, state, priority, key, NULL AS result, error, traceback, worker_id, attempt, fence, losses,
    parent, submitted_at, not_before, lease_until, started_at, finished_at, owned_by, cancelled_by,
    (SELECT string_agg(name, ',') FROM tag WHERE tag.seq = invocation.seq) AS tags

-- name: tags
SELECT name FROM tag WHERE seq = :seq ORDER BY name;

-- name: add_tag
INSERT INTO tag (ns, name, seq) VALUES (:ns, :name, :seq) ON CONFLICT DO NOTHING;

-- name: remove_tag
DELETE FROM tag WHERE seq = :seq AND name = :name;

-- name: prune_tags
DELETE FROM tag WHERE seq = :seq;

-- name: submitted_from
-- The first row with at least this number, and its submission time.
SELECT seq, submitted_at FROM invocation WHERE seq >= :seq ORDER BY seq LIMIT 1;

-- name: newest
SELECT max(seq) AS seq FROM invocation;

-- name: seen
-- `schema` records that this worker supports limits and content (see the triggers limits_known and content_known).
INSERT INTO worker (ns, worker_id, queue, host, pid, version, seen_at, schema)
VALUES (:ns, :worker, :queue, :host, :pid, :version, :now, 4)
ON CONFLICT (ns, worker_id, queue) DO UPDATE SET
    host = excluded.host, pid = excluded.pid, version = excluded.version, seen_at = excluded.seen_at,
    schema = excluded.schema;

-- name: forget_workers
DELETE FROM worker WHERE ns = :ns AND seen_at < :cut AND NOT EXISTS (
    SELECT 1 FROM invocation i
    WHERE i.ns = :ns AND i.queue = worker.queue AND i.state = 'running' AND i.worker_id = worker.worker_id);

-- name: workers
SELECT worker_id, queue, host, pid, version, seen_at,
    (SELECT count(*) FROM invocation i
     WHERE i.ns = worker.ns AND i.queue = worker.queue AND i.state = 'running' AND i.worker_id = worker.worker_id)
    AS running
FROM worker WHERE ns = :ns AND (:queue IS NULL OR queue = :queue) ORDER BY seen_at DESC, worker_id;

-- name: described_workers
-- The present workers of a queue, each with the name of its inventory (see store/inventories.py).
SELECT * FROM (
    SELECT w.worker_id, w.host, w.pid, w.version, w.seen_at, j.stem, w.worker_id IN (
        SELECT worker_id FROM invocation
        WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until > :mono) AS running
    FROM worker w CROSS JOIN journal j
    WHERE w.ns = :ns AND w.queue = :queue AND j.ns = :notes AND j.id = :prefix || w.worker_id) AS described
WHERE seen_at > :cut OR running ORDER BY worker_id;

-- name: note
SELECT jid, stem, posted_at FROM journal WHERE ns = :ns AND id = :id;

-- name: renew_note
UPDATE journal SET stem = :stem, posted_at = :now WHERE ns = :ns AND id = :id;

-- name: swap_note
UPDATE journal SET stem = :stem, posted_at = :now WHERE jid = :jid AND stem = :old;

-- name: drop_note
-- Only for a note without frames.
DELETE FROM journal WHERE jid = :jid;

-- name: notes_between
SELECT jid, stem, posted_at FROM journal WHERE ns = :notes AND id > :low AND id < :high ORDER BY id;

-- name: old_inventories
SELECT jid FROM journal WHERE ns = :ns AND id > 'inventory' AND id < 'inventorz' AND posted_at <= :cut
ORDER BY id LIMIT 100;

-- name: has_cell_tag
-- Every job of `%%lakeshore run` has such a tag, so the envelopes of other jobs do not need to be read.
SELECT EXISTS (SELECT 1 FROM tag WHERE seq = :seq AND name >= 'cell:' AND name < 'cell;') AS has_cell_tag;

-- name: parent_and_envelope
SELECT parent, coalesce(envelope, (SELECT body FROM payload p WHERE p.seq = :seq AND part = 'envelope')) AS envelope
FROM invocation WHERE seq = :seq;

-- name: envelope_start
SELECT substr(coalesce(envelope, (SELECT body FROM payload p WHERE p.seq = :seq AND part = 'envelope')), 1, 32) AS start
FROM invocation WHERE seq = :seq;

-- name: offered
-- The candidate rows for a worker that accepts only some jobs.
SELECT seq, priority, EXISTS (SELECT 1 FROM tag WHERE tag.seq = invocation.seq AND name >= 'cell:' AND name < 'cell;')
    AS has_cell_tag
FROM invocation WHERE ns = :ns AND queue = :queue

-- name: offered_oldest
-- include: offered
    AND state = 'queued' AND not_before IS NULL ORDER BY priority DESC, seq LIMIT :n OFFSET :skipped;

-- name: offered_lapsed
-- include: offered
    AND state = 'running' AND lease_until <= :mono ORDER BY lease_until, seq LIMIT :n OFFSET :skipped;

-- name: offered_later
-- include: offered
    AND state = 'queued' AND not_before IS NOT NULL ORDER BY not_before LIMIT :n OFFSET :skipped;

-- name: offered_due
-- include: offered
    AND state = 'queued' AND not_before <= :now ORDER BY not_before LIMIT :n OFFSET :skipped;

-- name: journal
SELECT jid, trimmed_to FROM journal WHERE ns = :ns AND id = :id;

-- name: journal_state
-- A consistent snapshot of a journal and its job. This always returns exactly one row.
SELECT (SELECT state FROM invocation WHERE ns = :ns AND id = :stem) AS state, jid, next_seq, attempt_seq, closed
FROM (SELECT 1) AS one LEFT JOIN journal ON ns = :ns AND id = :id;

-- name: mark_served_topic
-- An empty stem marks a topic to which a client of a server has posted.
UPDATE journal SET stem = '' WHERE ns = :ns AND id = :id AND stem <> '';

-- name: journal_end
SELECT jid, next_seq FROM journal WHERE ns = :ns AND id = :id;

-- name: open_journal
INSERT INTO journal (ns, id, stem, next_seq, posted_at) VALUES (:ns, :id, :stem, :n, :now);

-- name: reach_seq
UPDATE journal SET next_seq = max(next_seq, :seq + 1), posted_at = :now WHERE jid = :jid;

-- name: put_frame
INSERT INTO frame (jid, seq, body) VALUES (:jid, :seq, :body);

-- name: put_frame_at
INSERT INTO frame (jid, seq, body) VALUES (:jid, :seq, :body) ON CONFLICT DO NOTHING;

-- name: close_journal
-- The first final frame of an attempt closes the journal. A late frame from an earlier attempt does not.
UPDATE journal SET closed = :seq WHERE jid = :jid AND closed IS NULL AND :seq >= attempt_seq;

-- name: reopen_journals
UPDATE journal SET closed = NULL WHERE ns = :ns AND id IN (:id, :log, :progress, :large, :variables) AND closed IS NOT NULL;

-- name: restart_journals
-- A requeued job starts over, so a read from the start must not return earlier frames.
UPDATE journal SET closed = NULL, attempt_seq = next_seq WHERE ns = :ns AND id IN (:id, :log, :progress, :large, :variables);

-- name: restart_journals_but_variables
UPDATE journal SET closed = NULL, attempt_seq = next_seq WHERE ns = :ns AND id IN (:id, :log, :progress, :large);

-- name: written_journals
SELECT jid, next_seq, attempt_seq, id FROM journal WHERE ns = :ns AND id IN (:id, :log, :progress, :large, :variables) AND next_seq > 0;

-- name: keep_checkpoint
-- A read from the start begins at :since, the checkpoint's first frame, and ends at :last, its marker.
UPDATE journal SET attempt_seq = :since, trimmed_to = :since, closed = :last WHERE ns = :ns AND id = :id;

-- name: checkpoint_mark
SELECT journal.jid, seq, body FROM journal JOIN frame ON frame.jid = journal.jid AND frame.seq = journal.closed
WHERE journal.ns = :ns AND journal.id = :id;

-- name: checkpoint_position
-- The values for the marker of a new checkpoint, and the marker of the previous checkpoint.
SELECT losses, attempt_seq, next_seq, (
    SELECT body FROM journal c JOIN frame ON frame.jid = c.jid AND frame.seq = c.closed
    WHERE c.ns = :ns AND c.id = :checkpoint) AS previous_marker
FROM invocation i LEFT JOIN journal j ON j.ns = i.ns AND j.id = i.id WHERE i.ns = :ns AND i.id = :id;

-- name: replace_frame
UPDATE frame SET body = :body WHERE jid = :jid AND seq = :seq;

-- name: cut_frames
DELETE FROM frame WHERE jid = :jid AND seq > :last;

-- name: cut_frames_between
DELETE FROM frame WHERE jid = :jid AND seq > :since AND seq < :seq;

-- name: cut_journal
UPDATE journal SET closed = NULL, attempt_seq = :since, next_seq = :last + 1 WHERE jid = :jid;

-- name: begin_attempt
UPDATE journal SET closed = NULL, attempt_seq = next_seq, next_seq = next_seq + 1 WHERE jid = :jid;

-- name: frames
SELECT seq, body FROM frame WHERE jid = :jid AND seq > :since AND seq <= :last ORDER BY seq;

-- name: trim_bound
-- The lowest seq of the last :keep frames, and the number of frames before it.
SELECT jid, bound, (SELECT count(*) FROM frame WHERE frame.jid = kept.jid AND seq < bound) AS n_dropped
FROM (
    SELECT jid, CASE WHEN :keep = 0 THEN next_seq ELSE coalesce((
        SELECT seq FROM frame WHERE frame.jid = journal.jid ORDER BY seq DESC LIMIT 1 OFFSET :keep - 1), 0)
        END AS bound
    FROM journal WHERE ns = :ns AND id = :id) AS kept;

-- name: trim
DELETE FROM frame WHERE jid = :jid AND seq < :seq;

-- name: trimmed
UPDATE journal SET trimmed_to = max(trimmed_to, :seq) WHERE jid = :jid;

-- name: expired
-- The jobs that finished before :cut, except those with the tag keep or unfetched, and those that an unfinished job
-- depends on.
SELECT seq, id FROM invocation
WHERE ns = :ns AND state IN ('succeeded', 'failed', 'cancelled') AND finished_at <= :cut
    AND (:owner IS NULL OR owned_by = :owner)
    AND NOT EXISTS (SELECT 1 FROM tag t WHERE t.ns = :ns AND t.name IN ('keep', 'unfetched') AND t.seq = invocation.seq)
    AND NOT EXISTS (
        SELECT 1 FROM dependency d JOIN invocation w ON w.ns = d.ns AND w.id = d.id
        WHERE d.ns = :ns AND d.needs = invocation.id AND w.state IN ('queued', 'running'))

-- name: prunable
-- include: expired
    AND state = :state LIMIT :limit;

-- name: keep_fence
-- Save the last fence of a job that is about to be pruned, in a topic that clients cannot name. It expires after :until.
INSERT INTO journal (ns, id, stem, next_seq, posted_at)
SELECT ns, id || char(1), id, fence, :until FROM invocation WHERE seq = :seq AND fence > 0
ON CONFLICT (ns, id) DO UPDATE SET next_seq = excluded.next_seq, posted_at = excluded.posted_at;

-- name: prune_row
DELETE FROM invocation
WHERE seq = :seq AND state IN ('succeeded', 'failed', 'cancelled') AND finished_at <= :cut
    AND NOT EXISTS (SELECT 1 FROM tag t WHERE t.seq = :seq AND t.name IN ('keep', 'unfetched'))
    AND NOT EXISTS (
        SELECT 1 FROM dependency d JOIN invocation w ON w.ns = d.ns AND w.id = d.id
        WHERE d.ns = invocation.ns AND d.needs = invocation.id AND w.state IN ('queued', 'running'));

-- name: prune_payload
DELETE FROM payload WHERE seq = :seq;

-- name: prune_frames
DELETE FROM frame WHERE jid IN (
    SELECT jid FROM journal WHERE ns = :ns AND id IN (:id, :log, :progress, :large, :checkpoint, :variables, :post_mortem));

-- name: prune_journals
DELETE FROM journal WHERE ns = :ns AND id IN (:id, :log, :progress, :large, :checkpoint, :variables, :post_mortem);

-- name: prune_dependencies
DELETE FROM dependency WHERE ns = :ns AND id = :id;

-- name: silent_topics
SELECT jid FROM journal
WHERE ns = :ns AND posted_at <= :cut
    AND NOT EXISTS (SELECT 1 FROM invocation i WHERE i.ns = journal.ns AND i.id = journal.stem)
LIMIT 500;

-- name: silent_notes
-- The next 500 expired notes of servers. A note about a row is included only if that row was deleted. The order is that
-- of the index, so that the remaining notes are scanned only once.
SELECT jid, id FROM journal
WHERE ns = :ns AND posted_at <= :cut AND id > :after
    AND NOT EXISTS (SELECT 1 FROM invocation i WHERE i.ns = journal.ns AND i.id = journal.stem)
    AND NOT EXISTS (SELECT 1 FROM invocation i WHERE i.seq = CASE
        WHEN journal.id LIKE 'claim-row-%' THEN CAST(substr(journal.id, 11) AS bigint)
        WHEN journal.id LIKE 'submit-row-%' THEN CAST(substr(journal.id, 12) AS bigint) END)
ORDER BY id LIMIT 500;

-- name: prune_note
DELETE FROM journal WHERE jid = :jid AND posted_at <= :cut;

-- name: prune_topic_frames
DELETE FROM frame WHERE jid = :jid;

-- name: prune_topic
DELETE FROM journal WHERE jid = :jid;

-- name: needed
SELECT state FROM invocation WHERE ns = :ns AND id = :id;

-- name: add_dependency
INSERT INTO dependency (ns, id, needs, any_ending, delay, open) VALUES (:ns, :id, :needs, :any_ending, :delay, 1);

-- name: has_followers
-- Whether any job has an open dependency, whether any queue has limits, and whether any job name has limits.
SELECT EXISTS (SELECT 1 FROM dependency WHERE open = 1) AS has_dependencies,
    EXISTS (SELECT 1 FROM queue_limit) AS has_limits, EXISTS (SELECT 1 FROM name_limit) AS has_names;

-- name: dependents
-- The dependents of this job, and whether each is waiting, which a `not_before` after the year 8000 indicates. The
-- coalesce() stops the planner from using the index of delayed rows, so that each row is looked up by its id.
SELECT w.id, w.queue, d.any_ending, w.state = 'queued' AND coalesce(w.not_before, 0) > 200000000000 AS is_waiting
FROM dependency d JOIN invocation w ON w.ns = d.ns AND w.id = d.id
WHERE d.ns = :ns AND d.needs = :id AND d.open = 1;

-- name: close_dependency
UPDATE dependency SET open = 0 WHERE ns = :ns AND id = :id AND needs = :needs;

-- name: start_waiting
-- Stop a job from waiting if it has no open dependency left. The state does not change.
UPDATE invocation SET not_before = (
    SELECT CASE WHEN max(d.delay) > 0 THEN :now + max(d.delay) END FROM dependency d WHERE d.ns = :ns AND d.id = :id)
WHERE ns = :ns AND id = :id AND state = 'queued' AND coalesce(not_before, 0) > 200000000000
    AND NOT EXISTS (SELECT 1 FROM dependency d WHERE d.ns = :ns AND d.id = :id AND d.open = 1);

-- name: fail_dependent
UPDATE invocation SET state = 'failed', error = :error, finished_at = :now, not_before = NULL
WHERE ns = :ns AND id = :id AND state = 'queued';

-- name: needs
-- All dependencies of a job, open or not, with their states.
SELECT d.needs, d.any_ending, d.open, u.state
FROM dependency d LEFT JOIN invocation u ON u.ns = d.ns AND u.id = d.needs
WHERE d.ns = :ns AND d.id = :id ORDER BY d.needs;

-- name: needs_around
-- The :n dependencies of a job on either side of :needs, with their states. Using a range of ids instead of an
-- equality makes the planner use the primary key.
SELECT open, (SELECT state FROM invocation u WHERE u.ns = :ns AND u.id = near.needs) AS state FROM (
    SELECT needs, open FROM (
        SELECT needs, open FROM dependency WHERE ns = :ns AND id <= :id AND (id, needs) > (:id, :needs)
        ORDER BY id, needs LIMIT :n) AS above
    UNION ALL
    SELECT needs, open FROM (
        SELECT needs, open FROM dependency WHERE ns = :ns AND id >= :id AND (id, needs) < (:id, :needs)
        ORDER BY id DESC, needs DESC LIMIT :n) AS below) AS near;

-- name: wait_again
-- Used after a requeue. The state does not change.
UPDATE invocation SET not_before = :not_before WHERE ns = :ns AND id = :id AND state = 'queued';

-- name: wait_if_reopened
-- Used when a job returns to its queue, because one of its dependencies may have been requeued while it ran.
UPDATE invocation SET not_before = :not_before WHERE ns = :ns AND id = :id AND state = 'queued'
    AND EXISTS (SELECT 1 FROM dependency d WHERE d.ns = :ns AND d.id = :id AND d.open = 1);

-- name: followers
-- The dependents of this job that have not succeeded. never_started means that it failed because of a dependency.
SELECT w.id, w.state = 'failed' AND w.started_at IS NULL AS never_started
FROM dependency d JOIN invocation w ON w.ns = d.ns AND w.id = d.id
WHERE d.ns = :ns AND d.needs = :id AND w.state <> 'succeeded';

-- name: reopen_dependency
UPDATE dependency SET open = 1 WHERE ns = :ns AND id = :id AND needs = :needs;

-- name: open_turns
-- The earlier jobs of the same schedule that a job is still waiting for (sentinels.IN_TURN).
SELECT needs FROM dependency WHERE ns = :ns AND id = :id AND open = 1 AND any_ending = 2;

-- name: pass_turn
-- Make the jobs that waited for the job :id wait for :needs as well.
INSERT INTO dependency (ns, id, needs, any_ending, delay, open)
SELECT ns, id, :needs, 2, 0, 1 FROM dependency WHERE ns = :ns AND needs = :id AND any_ending = 2
ON CONFLICT (ns, id, needs) DO UPDATE SET open = 1;

-- name: pass_last_turn
UPDATE schedule SET last_id = :needs WHERE ns = :ns AND last_id = :id;

-- name: stranded
-- Finished jobs whose dependents are still waiting, which happens if a worker of the first release completed them.
SELECT d.needs, u.state FROM dependency d JOIN invocation u ON u.ns = d.ns AND u.id = d.needs
JOIN invocation w ON w.ns = d.ns AND w.id = d.id
WHERE d.ns = :ns AND d.open = 1 AND u.state IN ('succeeded', 'failed', 'cancelled')
    AND w.state = 'queued' AND coalesce(w.not_before, 0) > 200000000000;

-- name: queue_limit
SELECT paused, running, per_minute, next_at,
    EXISTS (SELECT 1 FROM name_limit WHERE ns = :ns AND queue = :queue) AS has_names
FROM queue_limit WHERE ns = :ns AND queue = :queue;

-- name: queue_limits
SELECT queue, paused, running, per_minute FROM queue_limit
WHERE ns = :ns AND (:queue IS NULL OR queue = :queue) ORDER BY queue;

-- name: set_limit
-- The next start is rescheduled relative to the last start, using the new rate.
UPDATE queue_limit SET paused = :paused, running = :running, per_minute = :per_minute,
    next_at = next_at - 60 / per_minute + 60.0 / :per_minute
WHERE ns = :ns AND queue = :queue;

-- name: lock_limit
-- Create the queue's row if it does not exist, and lock it.
INSERT INTO queue_limit (ns, queue, paused) VALUES (:ns, :queue, 0)
ON CONFLICT (ns, queue) DO UPDATE SET paused = queue_limit.paused;

-- name: drop_empty_limit
DELETE FROM queue_limit WHERE ns = :ns AND queue = :queue AND paused = 0 AND running IS NULL AND per_minute IS NULL
    AND NOT EXISTS (SELECT 1 FROM name_limit WHERE ns = :ns AND queue = :queue);

-- name: note_start
UPDATE queue_limit SET next_at = CASE WHEN next_at > :now THEN next_at ELSE :now END + 60 / per_minute
WHERE ns = :ns AND queue = :queue AND per_minute IS NOT NULL;

-- name: count_claimed
-- Count the running jobs of a queue, up to :n.
SELECT count(*) AS n
FROM (SELECT 1 FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'running' LIMIT :n) AS claimed;

-- name: longest_lapsed
-- The job whose lease expired first. No row is returned while :n other jobs have live leases.
SELECT seq FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until <= :mono
    AND :n > (
        SELECT count(*) FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until > :mono)
ORDER BY lease_until, seq LIMIT 1;

-- name: name_limits
SELECT queue, name, running, per_minute FROM name_limit
WHERE ns = :ns AND (:queue IS NULL OR queue = :queue) ORDER BY queue, name;

-- name: set_name_limit
INSERT INTO name_limit (ns, queue, name, running, per_minute) VALUES (:ns, :queue, :name, :running, :per_minute)
ON CONFLICT (ns, queue, name) DO UPDATE SET
    running = excluded.running, per_minute = excluded.per_minute,
    next_at = name_limit.next_at - 60 / name_limit.per_minute + 60 / excluded.per_minute;

-- name: drop_name_limit
DELETE FROM name_limit WHERE ns = :ns AND queue = :queue AND name = :name;

-- name: note_name_start
UPDATE name_limit SET next_at = CASE WHEN next_at > :now THEN next_at ELSE :now END + 60 / per_minute
WHERE ns = :ns AND queue = :queue AND name = :name AND per_minute IS NOT NULL;

-- name: limited_names
-- The limits of each name in a queue, and whether any jobs with that name are held.
SELECT name, running, next_at, (
    SELECT max(priority) FROM job_name j WHERE j.ns = :ns AND j.queue = :queue AND j.name = l.name AND held = 1
) IS NOT NULL AS has_held
FROM name_limit l WHERE ns = :ns AND queue = :queue;

-- name: running_names
SELECT seq, (SELECT name FROM job_name j WHERE j.seq = i.seq) AS name, lease_until > :mono AS is_alive
FROM invocation i WHERE ns = :ns AND queue = :queue AND state = 'running';

-- name: state_and_envelope
SELECT state, coalesce(envelope, (SELECT body FROM payload p WHERE p.seq = :seq AND part = 'envelope')) AS envelope
FROM invocation WHERE seq = :seq;

-- name: ready_between
-- Ready rows, with their envelopes if small. The CASE stops the planner from using any index but the primary key.
SELECT seq, coalesce(envelope, (
    SELECT body FROM payload p WHERE p.seq = i.seq AND part = 'envelope' AND length(body) <= :max_bytes)) AS envelope
FROM invocation i WHERE seq BETWEEN :first AND :last
    AND CASE WHEN ns = :ns AND queue = :queue AND state = 'queued' THEN not_before IS NULL END;

-- name: put_job_name
INSERT INTO job_name (seq, ns, queue, name, held, priority)
SELECT seq, ns, queue, :name, :held, priority FROM invocation WHERE seq = :seq
ON CONFLICT (seq) DO UPDATE SET name = excluded.name, held = excluded.held;

-- name: drop_job_name
DELETE FROM job_name WHERE seq = :seq;

-- name: drop_ended_name
DELETE FROM job_name WHERE seq = (SELECT seq FROM invocation WHERE ns = :ns AND id = :id AND state <> 'queued');

-- name: drop_job_names
DELETE FROM job_name WHERE ns = :ns AND queue = :queue AND name = :name;

-- name: hold
-- A `not_before` in the year 6723 marks a held job. An expired lease is counted as in `claim`.
UPDATE invocation SET
    state = 'queued', not_before = 150000000000,
    attempt = attempt - CASE WHEN state = 'running' AND substr(after, 1, 1) = '+' THEN 1 ELSE 0 END,
    losses = losses + CASE WHEN state = 'running' AND coalesce(substr(after, 1, 1), '') <> '+' THEN 1 ELSE 0 END,
    worker_id = NULL, after = NULL, lease_until = NULL, lease_boot = NULL
WHERE seq = :seq AND (
    (state = 'queued' AND not_before IS NULL) OR (state = 'running' AND lease_until <= :mono));

-- name: oldest_held
SELECT seq FROM job_name WHERE ns = :ns AND queue = :queue AND name = :name AND held = 1
ORDER BY priority DESC, seq LIMIT 1;

-- name: newest_held
SELECT seq FROM job_name WHERE ns = :ns AND queue = :queue AND name = :name AND held = 1 AND priority = (
    SELECT max(priority) FROM job_name WHERE ns = :ns AND queue = :queue AND name = :name AND held = 1)
ORDER BY seq DESC LIMIT 1;

-- name: unhold
-- The state does not change. The coalesce() stops the planner from using the index of delayed rows.
UPDATE invocation SET not_before = NULL WHERE seq = :seq AND state = 'queued' AND coalesce(not_before, 0) = 150000000000;

-- name: unhold_all
UPDATE invocation SET not_before = NULL
WHERE state = 'queued' AND coalesce(not_before, 0) = 150000000000
    AND seq IN (SELECT seq FROM job_name WHERE ns = :ns AND queue = :queue AND name = :name AND held = 1);

-- name: schedules
SELECT name, queue, cron, tz, missed, overlap, paused, priority, next_at, last_id, envelope, tags, owned_by AS owner
FROM schedule WHERE ns = :ns ORDER BY name;

-- name: put_schedule
-- A time that is already due is kept, unless the expression or the time zone changes or the schedule was paused.
INSERT INTO schedule (ns, name, queue, cron, tz, missed, overlap, paused, priority, next_at, envelope, tags, owned_by)
VALUES (:ns, :name, :queue, :cron, :tz, :missed, :overlap, :paused, :priority, :next_at, :envelope, :tags, :owner)
ON CONFLICT (ns, name) DO UPDATE SET
    queue = excluded.queue, cron = excluded.cron, tz = excluded.tz, missed = excluded.missed,
    overlap = excluded.overlap, paused = excluded.paused, priority = excluded.priority,
    next_at = CASE WHEN schedule.cron = excluded.cron AND schedule.tz = excluded.tz AND schedule.paused = 0
        AND schedule.next_at < excluded.next_at THEN schedule.next_at ELSE excluded.next_at END,
    envelope = excluded.envelope, tags = excluded.tags, owned_by = excluded.owned_by;

-- name: add_schedule
INSERT INTO schedule (ns, name, queue, cron, tz, missed, overlap, paused, priority, next_at, envelope, tags, owned_by)
VALUES (:ns, :name, :queue, :cron, :tz, :missed, :overlap, :paused, :priority, :next_at, :envelope, :tags, :owner)
ON CONFLICT DO NOTHING;

-- name: lock_schedule
-- Locks the schedule if it has this envelope.
UPDATE schedule SET paused = paused WHERE ns = :ns AND name = :name AND envelope = :envelope;

-- name: schedule_times
SELECT cron, tz FROM schedule WHERE ns = :ns AND name = :name;

-- name: pause_schedule
UPDATE schedule SET paused = 1 WHERE ns = :ns AND name = :name;

-- name: resume_schedule
-- :next_at was computed from :cron and :tz. A schedule that was not paused keeps its time, which may be due.
UPDATE schedule SET paused = 0, next_at = CASE WHEN paused = 0 THEN next_at ELSE :next_at END
WHERE ns = :ns AND name = :name AND cron = :cron AND tz = :tz;

-- name: drop_schedule
DELETE FROM schedule WHERE ns = :ns AND name = :name;

-- name: next_schedule
SELECT min(next_at) AS next_at FROM schedule WHERE ns = :ns AND paused = 0;

-- name: due_namespaces
-- The next scheduled time in each namespace, or 0 if a job there is still waiting for a finished dependency.
SELECT ns, min(next_at) AS due_at FROM (
    SELECT ns, next_at FROM schedule WHERE paused = 0
    UNION ALL
    SELECT d.ns, 0 FROM dependency d JOIN invocation u ON u.ns = d.ns AND u.id = d.needs
    JOIN invocation w ON w.ns = d.ns AND w.id = d.id
    WHERE d.open = 1 AND u.state IN ('succeeded', 'failed', 'cancelled')
        AND w.state = 'queued' AND coalesce(w.not_before, 0) > 200000000000) AS due
GROUP BY ns;

-- name: take_schedule
-- Advance a schedule. Exactly one worker or server succeeds for each time, and submits the job in that transaction.
UPDATE schedule SET next_at = :next_at, last_id = coalesce(:last_id, last_id)
WHERE ns = :ns AND name = :name AND next_at = :due AND paused = 0;
