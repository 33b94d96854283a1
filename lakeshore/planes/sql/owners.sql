-- The statements about the owners of jobs, and their turns. planes/store/choice.py has the rules.
--
-- The index ready_by_owner and its queries spell `not_before IS NULL` as `coalesce(not_before, -1) < 0`. This rules out
-- the index of all ready rows, which PostgreSQL would scan and sort if its statistics are from an empty queue.

-- name: owners_of
-- Rows are looked up one by one, because with outdated statistics a join may scan all jobs.
SELECT listed.id, (SELECT i.owned_by FROM invocation i WHERE i.ns = :ns AND i.id = listed.id) AS owner FROM (
-- include: listed_ids
) AS listed WHERE (SELECT 1 FROM invocation i WHERE i.ns = :ns AND i.id = listed.id) = 1;

-- name: readers_of
-- Like owners_of, with the tags, which say who else may read a job.
SELECT listed.id, (SELECT i.owned_by FROM invocation i WHERE i.ns = :ns AND i.id = listed.id) AS owned_by, (
    SELECT string_agg(name, ',') FROM tag
    WHERE tag.seq = (SELECT i.seq FROM invocation i WHERE i.ns = :ns AND i.id = listed.id)) AS tags FROM (
-- include: listed_ids
) AS listed WHERE (SELECT 1 FROM invocation i WHERE i.ns = :ns AND i.id = listed.id) = 1;

-- name: of_top_priority
FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'queued' AND coalesce(not_before, -1) < 0
    AND priority = (SELECT priority FROM first_ready)

-- name: running_by_owner
SELECT coalesce(owned_by, '') AS owned_by, count(*) AS n FROM invocation
WHERE ns = :ns AND queue = :queue AND state = 'running' AND lease_until > :mono GROUP BY 1

-- name: with_waiting_owners
-- Each step of `waiting` seeks the next owner in the index ready_by_owner, so the cost does not depend on the number of
-- jobs. Its last row is NULL, which stands for the first ready job if that index does not have it.
WITH RECURSIVE first_ready AS MATERIALIZED (
    SELECT seq, priority, owned_by FROM invocation
    WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
    ORDER BY priority DESC, seq LIMIT 1
), waiting (owned_by) AS (
    SELECT (SELECT owned_by
-- include: of_top_priority
        AND owned_by >= '' ORDER BY owned_by LIMIT 1)
    UNION ALL
    SELECT (SELECT owned_by
-- include: of_top_priority
        AND owned_by > waiting.owned_by ORDER BY owned_by LIMIT 1)
    FROM waiting WHERE owned_by IS NOT NULL
), busy AS MATERIALIZED (
-- include: running_by_owner
)

-- name: in_turn
-- Among owners who were never served, the one with the oldest job is first.
SELECT waiting.owned_by, first_ready.priority
FROM first_ready CROSS JOIN waiting
LEFT JOIN busy ON busy.owned_by = coalesce(waiting.owned_by, '')
LEFT JOIN owner_turn t ON t.ns = :ns AND t.queue = :queue AND t.owned_by = coalesce(waiting.owned_by, '')
WHERE waiting.owned_by IS NOT NULL OR first_ready.owned_by IS NULL
ORDER BY coalesce(busy.n, 0), coalesce(t.served_at, 0),
    CASE WHEN waiting.owned_by IS NULL THEN 0 WHEN t.served_at IS NOT NULL THEN 1 ELSE (SELECT seq
-- include: of_top_priority
        AND owned_by >= waiting.owned_by ORDER BY owned_by, seq LIMIT 1) END

-- name: owners_in_turn
-- The first :n owners that have ready jobs of the highest priority.
-- include: with_waiting_owners
-- include: in_turn
LIMIT :n;

-- name: seq_in_turn
-- The next ready row in the fair order.
-- include: with_waiting_owners
SELECT coalesce((SELECT seq
-- include: of_top_priority
    AND owned_by >= next_owner.owned_by ORDER BY owned_by, seq LIMIT 1), (SELECT seq FROM first_ready)) AS seq
FROM (
-- include: in_turn
    LIMIT 1) AS next_owner

-- name: offered_of_owner
-- With an equality instead of the range, PostgreSQL may scan the primary key for its order.
-- include: offered
    AND state = 'queued' AND coalesce(not_before, -1) < 0 AND priority = :priority
    AND owned_by BETWEEN :owner AND :owner
ORDER BY owned_by, seq LIMIT :n OFFSET :skipped;

-- name: oldest_held_by_owner
-- Each owner's oldest job among the held ones of a name that have the highest priority.
SELECT min(seq) AS seq FROM job_name WHERE ns = :ns AND queue = :queue AND name = :name AND held = 1 AND priority = (
    SELECT max(priority) FROM job_name WHERE ns = :ns AND queue = :queue AND name = :name AND held = 1)
GROUP BY (SELECT owned_by FROM invocation i WHERE i.seq = job_name.seq);

-- name: try_claimable
-- include: lock_claimable

-- name: later_turn
-- The start of a job. It is later than all other turns, even if the clock is coarse or was set back.
coalesce((
    SELECT max(served_at) + 0.00001 FROM owner_turn WHERE ns = :ns AND queue = :queue AND served_at >= started_at),
    started_at)

-- name: note_turn
INSERT INTO owner_turn (ns, queue, owned_by, served_at)
SELECT ns, queue, coalesce(owned_by, ''),
-- include: later_turn
FROM invocation WHERE seq = :seq
ON CONFLICT (ns, queue, owned_by) DO UPDATE SET served_at = excluded.served_at;

-- name: turns
SELECT owned_by, served_at FROM owner_turn WHERE ns = :ns AND queue = :queue;

-- name: first_start
SELECT min(started_at) AS started_at FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'running';

-- name: due_job
SELECT seq, queue, priority, owned_by FROM invocation
WHERE ns = :ns AND id = :id AND state = 'queued' AND coalesce(not_before, 0) <= :now;

-- name: count_ready
SELECT count(*) AS n FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL

-- name: count_higher
-- include: count_ready
    AND priority > :priority;

-- name: count_older
-- include: count_ready
    AND priority = :priority AND seq < :seq;

-- name: higher_by_owner
SELECT owned_by, count(*) AS n FROM invocation
WHERE ns = :ns AND queue = :queue AND state = 'queued' AND coalesce(not_before, -1) < 0 AND priority > :priority
    AND owned_by > ''
GROUP BY owned_by;

-- name: level_by_owner
-- For each owner, the ready jobs of one priority, and those of them that are older than the row :seq.
SELECT owned_by, count(*) AS n, count(CASE WHEN seq < :seq THEN 1 END) AS n_older, min(seq) AS first_seq FROM invocation
WHERE ns = :ns AND queue = :queue AND state = 'queued' AND coalesce(not_before, -1) < 0 AND priority = :priority
    AND owned_by > ''
GROUP BY owned_by;

-- name: unfinished_by_owner
-- The ready jobs without an owner are counted as a difference, which needs only the indexes.
WITH owned AS MATERIALIZED (
    SELECT queue, owned_by, count(*) AS n FROM invocation
    WHERE ns = :ns AND state = 'queued' AND coalesce(not_before, -1) < 0 AND owned_by > '' GROUP BY queue, owned_by)
SELECT queue, owned_by, sum(queued) AS queued, sum(running) AS running FROM (
    SELECT queue, owned_by, n AS queued, 0 AS running FROM owned
    UNION ALL
    SELECT queue, '', -n, 0 FROM owned
    UNION ALL
    SELECT queue, '', count(*), 0 FROM invocation WHERE ns = :ns AND state = 'queued' AND not_before IS NULL GROUP BY queue
    UNION ALL
    SELECT queue, coalesce(owned_by, ''), 1, 0 FROM invocation WHERE ns = :ns AND state = 'queued' AND not_before IS NOT NULL
    UNION ALL
    SELECT queue, coalesce(owned_by, ''), CASE WHEN substr(after, 1, 1) = '+' THEN 1 ELSE 0 END,
        CASE WHEN substr(after, 1, 1) = '+' THEN 0 ELSE 1 END
    FROM invocation WHERE ns = :ns AND state = 'running') AS parts
GROUP BY queue, owned_by HAVING sum(queued + running) > 0 ORDER BY queue, owned_by;

-- name: worker_owners
-- The workers that have a record of their owner (see store/division.py).
SELECT w.worker_id, j.stem FROM worker w CROSS JOIN journal j
WHERE w.ns = :ns AND j.ns = :notes AND j.id = :prefix || w.worker_id;

-- name: worker_seen
SELECT max(seen_at) AS seen_at FROM worker WHERE ns = :ns AND worker_id = :worker;

-- name: owner_of_row
SELECT owned_by FROM invocation WHERE seq = :seq;

-- name: of_ready_owners
FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'queued' AND coalesce(not_before, -1) < 0 AND owned_by >= ''

-- name: owner_heads
-- The highest priority of each owner's ready jobs. Both recursions seek in the index ready_by_owner, so the cost depends
-- on the number of priorities and owners, and not on the number of jobs.
WITH RECURSIVE levels (priority) AS (
    SELECT (SELECT priority
-- include: of_ready_owners
        ORDER BY priority DESC LIMIT 1)
    UNION ALL
    SELECT (SELECT priority
-- include: of_ready_owners
        AND priority < levels.priority ORDER BY priority DESC LIMIT 1)
    FROM levels WHERE priority IS NOT NULL
), pairs (priority, owner_name) AS (
    SELECT priority, (SELECT owned_by
-- include: of_ready_owners
        AND priority = levels.priority ORDER BY owned_by LIMIT 1)
    FROM levels WHERE priority IS NOT NULL
    UNION ALL
    SELECT priority, (SELECT owned_by
-- include: of_ready_owners
        AND priority = pairs.priority AND owned_by > pairs.owner_name ORDER BY owned_by LIMIT 1)
    FROM pairs WHERE owner_name IS NOT NULL
)
SELECT owner_name, max(priority) AS priority FROM pairs WHERE owner_name IS NOT NULL GROUP BY owner_name;

-- name: first_unowned
-- The first row that the index ready_by_owner lacks, among the first :n ready rows.
SELECT seq, priority FROM (
    SELECT seq, priority, owned_by FROM invocation WHERE ns = :ns AND queue = :queue AND state = 'queued' AND not_before IS NULL
    ORDER BY priority DESC, seq LIMIT :n) AS ready
WHERE owned_by IS NULL ORDER BY priority DESC, seq LIMIT 1;

-- name: offered_to_owner
-- All ready rows of one owner. Unlike offered_of_owner, this may read the rows of other owners too.
-- include: offered
    AND state = 'queued' AND coalesce(not_before, -1) < 0 AND owned_by = :owner
ORDER BY priority DESC, seq LIMIT :n OFFSET :skipped;
