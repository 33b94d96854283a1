"""A personal producer token changes nothing of another owner, and reads only what they have shared."""

import contextlib
import hashlib
import io
import json
import re

import pytest
from support.waiting import wait_until

from lakeshore import DispatchError, HttpDispatch, InvocationFailed, SyncQueue, result_of, thunk, wire
from lakeshore.ids import new_id
from lakeshore.planes import protocol
from lakeshore.planes.content.store import Use
from lakeshore.planes.contract import KINDS, SIBLINGS
from lakeshore.planes.holders import Holder
from lakeshore.planes.owners import SHARED
from lakeshore.planes.schedules import Schedule
from lakeshore.server.tokens import digest
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source
from lakeshore.worker.children.keeper import deletions_topic

SECRET = "hf_s3cret"
DATA = b"uploaded data"
CONTENT = name_of(Source.of(DATA))
NS = "/v1/namespaces/{ns}"
YEARLY = "0 0 1 1 *"


def call_envelope(variables=None, content=()):
    variables = variables or json.dumps([{"HF_TOKEN": SECRET}, [], ["HF_TOKEN"], None]).encode()
    fn = {"kind": "pickle", "qualname": "train", "project": {"surroundings": {"variables": variables}}}
    return wire.Envelope("x", fn, wire.pack([]), wire.pack({}), content=content).to_bytes()


def cell_envelope():
    variables = {"environment": {"HF_TOKEN": SECRET}}
    kwargs = wire.pack({"cell": {**variables, "identity": variables}})
    cfg = {"process": "kernel", "shown": [wire.pack([]), wire.pack({})]}
    return wire.Envelope("x", {"kind": "pickle"}, wire.pack([]), kwargs, cfg=cfg).to_bytes()


@pytest.fixture
def server(serve, tmp_path):
    return serve(auth=True, storage=str(tmp_path / "storage"))


@pytest.fixture
def client(server):
    with contextlib.ExitStack() as stack:

        def connect(user, role="producer", **options):
            plane = HttpDispatch(server.url, token=server.token(role, user=user, **options))
            return stack.enter_context(contextlib.closing(plane))

        yield connect


def requests_against(schedule):
    """Return for each route the status that a member must get, and the fields of the harmful requests."""
    jobs = [{"id": id} for id in ("queued", "running", "failed")]
    rows = [[job["id"], None] for job in jobs]
    claim = {"invocation_id": "running", "worker_id": "w", "fence": 1}
    new = {"invocation_id": "queued", "queue": "gpu", "args_blob": b"other", "tags": ["x"]}
    named = {"name": schedule, "queue": "gpu", "cron": YEARLY, "envelope": b"other", "invocation_id": "new"}
    limits = {"queue": "gpu", "name": "train", "running": 1}
    upload = {"kind": "upload", "owner": "upload"}
    held = [{**claim, "kind": kind, "owner": "running"} for kind in ("job", "checkpoint")]
    journals = ("running", "running.log", deletions_topic("running"))
    code = {"remote": "https://example.com/x.git", "commit": "0" * 40, "archiveKey": "x.tar"}
    table = {}

    def add(status, paths, *requests):
        for path in paths.split():
            path = path if path.startswith("/") else f"{NS}/{path}"
            table.setdefault(path, []).extend((status, fields) for fields in requests or [{}])

    def below(start, names):
        return " ".join(f"{start}/{name}" for name in names.split())

    add(200, "/ /healthz /readyz /openapi.json /page/code")
    add(200, below("/page", "page.css charts.css page.js choice.js msgpack.js charts.js"))
    add(401, "/page/enter")
    add(200, "/page/view", {}, {"jobs": "1"}, {"job": "queued"}, {"job": "running"})
    add(200, "caller owners queues workers holders limits schedules content space invocations search")
    add(200, "check-files")
    add(200, "inventories queues/{queue}/count", {"queue": "gpu"})
    add(200, "search-many", {"searches": [{"name": "train"}]})
    add(200, "invocations/{id} " + below("invocations/{id}", "envelope needs ahead"), *jobs)
    add(200, "journals/read journals/newest", {"rows": rows, "most": 2})
    add(403, "producer/await", claim)
    add(403, "producer/invocations/{id}/result/stream", {"id": "running", "wait": "0"})

    add(409, "producer/submit", new)
    add(403, "producer/submit", {**new, "args_blob": call_envelope(), "function": "other"})
    add(409, "producer/submit-many producer/submit-graph", {"queue": "gpu", "items": [new]})
    add(403, "producer/submit", {**new, "invocation_id": "new", "run_config": {"key": "@alice/baseline"}})
    add(403, below("invocations/{id}", "cancel withdraw requeue resume post-mortem"), *jobs)
    add(403, "invocations/{id}/interrupt", {"id": "running", "fence": 1, "at": 1.0})
    add(403, "invocations/{id}/tags", {"id": "failed", "add": ["x"]})
    add(403, "/page/{ns}/tag", {"job": "failed", "add": "x"})
    add(403, "journals/{id}/trim", *({"id": id} for id in (*journals, "topic")))
    add(403, "delete", {"ids": ["failed"]})
    add(403, below("schedules", "set swap pause remove run"), named)
    add(403, "/page/{ns}/schedule", *({"name": schedule, "do": do} for do in ("run", "pause", "remove")))
    add(403, below("limits", "set change names/set"), limits)
    add(403, "/page/{ns}/queue", {"name": "gpu", "do": "pause"})
    add(403, "holders/release", {"queue": "gpu", "worker_id": "w", "process": "kernel"})

    pruning = "prune prunable drop-superseded delete-left-files"
    add(200, pruning, {"older_than": 0})
    add(403, pruning, {"older_than": 0, "owner": "alice"}, {"older_than": 0, "owner": "*"})
    add(403, "delete-unknown-files", {"older_than": 0})
    add(200, "content/hold content/release", upload, {**upload, "owner": "upload/alice"})
    add(403, "content/hold content/release", *held)
    add(200, below("content", "check write bytes"), {"name": CONTENT, "start": 0, "bytes": b"other"})
    add(403, "content/read", {"name": CONTENT, "start": 0})

    add(403, "storages/{name}/presign", {"name": "jobs", "key": "running/model.pt", "operation": "put"})
    add(403, "/v1/files/{signed}", {"signed": "forged"})
    add(404, "code-repos/lookup", code)
    add(200, "code-repos", code)

    add(403, "/v1/daemon/result-chunk", *({"invocation_id": id, "bytes": b"x"} for id in journals))
    add(403, "/v1/daemon/result-chunk", {**claim, "bytes": b"x"})
    add(403, "/metrics")

    report = {"state": "succeeded", "bytes": b"x", "data": b"x", "frame": b"x", "after": -1, "before": 9}
    claims = [{**claim, **report, "worker_id": id} for id in ("w", "own", None)]
    reports = "ack heartbeat release checkpoint checkpoint-chunk cut-log post-mortem"
    add(403, below("/v1/daemon", reports), *claims)
    add(403, "/v1/daemon/end-many", {"worker_id": "own", "endings": [{**claim, "state": "queued"}]})
    add(
        403,
        "storages/{name}/presign",
        {**claim, "name": "jobs", "key": "running/model.pt", "operation": "put"},
    )
    worker = {"queue": "gpu", "timeout_s": 0, "host": "host", "process": "kernel", "pid": 2}
    speaking = "/v1/daemon/poll /v1/daemon/announce holders/report holders/forget"
    add(403, speaking, {**worker, "worker_id": "w"})
    add(200, speaking, {**worker, "worker_id": "own"})
    for kind in KINDS:
        add(200, "/v1/daemon/poll", {**worker, "worker_id": "own", "kind": kind, "capacity": 5})
    return table


def send(server, tokens, method, template, operation, fields):
    path = template.format(ns="default", **fields)
    names = {each["name"] for each in operation["parameters"] if each["in"] == "query"}
    body = None
    for media in operation.get("requestBody", {}).get("content", ()):
        encode = {protocol.MSGPACK: protocol.pack, "application/json": json.dumps}
        body = encode[media](fields) if media in encode else b"other"
    query = {name: fields[name] for name in names & fields.keys()}
    headers = {"authorization": f"Bearer {tokens[0]}", protocol.FORMER: tokens[1]}
    return server.http.request(method, path, params=query, content=body, headers=headers)


def state_of(server):
    store = server.app.context.plane("default")
    journals = ("running", "running.log", "topic", deletions_topic("running"))
    return {
        "jobs": [{**row, "lease_expires_at": None} for row in store.invocations()],
        "envelopes": [store.envelope(row["id"]) for row in store.invocations()],
        "journals": [store.next_frames(journal, -1) for journal in journals],
        "content": store.content_store.read(CONTENT, 0),
        "schedules": store.schedules(),
        "limits": store.limits(),
        "worker": [row for row in store.workers() if row["worker_id"] == "w"],
    }


@pytest.mark.slow
@pytest.mark.parametrize(("owner", "is_shared"), [("alice", True), ("alice", False), (None, True)])
def test_no_route_lets_a_member_change_or_expose_the_work_of_another_owner(server, client, owner, is_shared):
    victim = client(owner)
    worker = client(None, "worker") if is_shared else victim
    victim.submit("gpu", call_envelope(), id="failed")
    worker.nack(worker.claim("gpu", "w").id, "w", error="Error", retry=False)
    victim.submit("gpu", cell_envelope(), id="running")
    fence = worker.claim("gpu", "w", lease=3600).fence
    for journal in ("running", "running.log"):
        worker.journal_append(journal, None, b"frame", worker_id="w", fence=fence)
    victim.content_store.put(Use("upload", "upload"), {CONTENT: Source.of(DATA)})
    victim.submit("gpu", call_envelope(content=(CONTENT,)), id="queued")
    victim.journal_append("topic", None, b"post")
    victim.set_schedule(Schedule(name="nightly", queue="gpu", cron=YEARLY, envelope=call_envelope()))
    holder = Holder("w", "gpu", "host", "kernel", 1)
    worker.report_holder(holder)
    before = state_of(server)
    assert all(SECRET.encode() in victim.envelope(id) for id in ("queued", "running"))

    token = server.token("producer", user="bob")
    former = digest(worker._client.secret.source)  # a client can claim to have replaced any token
    table = requests_against("alice/nightly" if owner else "nightly")
    paths = server.get("/openapi.json").json()["paths"]
    assert paths.keys() == table.keys(), "add the requests of a new route to `requests_against`"
    unexpected = []
    for path, operations in paths.items():
        for method, operation in operations.items():
            for status, fields in table[path]:
                response = send(server, (token, former), method, path, operation, fields)
                if response.status_code != status or "use this route" in response.text:
                    unexpected.append((method, path, response.status_code, response.text[:200]))
                assert SECRET.encode() not in response.content, path
                assert state_of(server) == before, path
                assert not worker.report_holder(holder), path
    assert not unexpected, "\n".join(map(str, unexpected))


def test_a_route_without_a_rule_refuses_members(server):
    async def handler(call):
        return {"ok": True}

    server.app.routes.append(server.app.context.route(protocol.Route("GET", "/new"), handler))
    tokens = server.token("producer", user="bob"), server.token("producer"), server.token("admin", user="eve")
    assert [server.get("/new", token=token).status_code for token in tokens] == [403, 200, 200]


def test_the_token_decides_the_owner(server, client):
    client("alice").submit("gpu", b"e", id="parent")
    body = {"invocation_id": "forged", "queue": "gpu", "args_blob": b"e", "owner": "alice"}
    body["parent_invocation_id"] = "parent"
    server.post(protocol.SUBMIT.path(ns="default"), body, token=server.token("producer", user="bob"))
    client(None).submit("gpu", b"e", id="child", parent="parent")
    assert server.plane.owners_of(["forged", "child"]) == {"forged": "bob", "child": "alice"}


def test_a_cancelled_job_records_who_cancelled_it(server, client):
    callers = client("alice"), client("eve", "admin"), client(None, name="ci")
    ids = [client("alice").submit("gpu", b"e", id=new_id()) for _ in callers]
    assert all(caller.cancel(id) for caller, id in zip(callers, ids, strict=True))
    assert [server.plane.get(id)["cancelled_by"] for id in ids] == ["alice", "eve", "the producer token ci"]


def test_a_dependency_gives_no_power_over_the_other_job(client):
    alice, bob = SyncQueue("gpu", dispatch=client("alice")), SyncQueue("gpu", dispatch=client("bob"))
    first = alice.submit(1)
    second = bob.submit(2, after=first)
    assert bob.cancel(second)
    assert alice.status(first)["state"] == "queued"
    assert alice.cancel(first)
    with pytest.raises(DispatchError, match="depends on"):
        bob.requeue(second)
    assert alice.requeue(first)
    assert bob.status(second)["state"] == "cancelled"


MARKER = "m4rker"
PARTS = (
    "argument source key tag result error traceback value log metric checkpoint variable frames data file "
    "named-file code schedule"
).split()


def plant_markers(owner, worker):
    """Put a marker into every part of two jobs, and return the name of their content."""

    def mark(part):
        return f"{MARKER}-{part};"

    def put(plane, storage, key, part, **claim):
        data = mark(part).encode()
        plane.put_file(storage, key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest(), **claim)

    data = mark("data").encode()
    name = name_of(Source.of(data))
    owner.content_store.put(Use("upload", "upload"), {name: Source.of(data)})
    cfg = {"name": "train", "origin": {"cell": "1", "source": f"%%lakeshore submit\n{mark('source')}"}}
    fn = {"kind": "pickle", "qualname": "train", "parcel": {"environment": {"variables": SECRET}}}
    for id in ("failed", "done"):
        arguments = wire.pack([]), wire.pack({"note": [mark("argument"), b"x"], "api_key": SECRET})
        envelope = wire.Envelope(id, fn, *arguments, cfg=cfg, content=(name,)).to_bytes()
        owner.submit("gpu", envelope, id=id, key=mark("key") + id, tags=[mark("tag")])
        claim = {"worker_id": "w", "fence": worker.claim("gpu", "w").fence}
        for suffix, part in {"": "value", ".log": "log", ".variables": "variable"}.items():
            worker.journal_append(id + suffix, None, *wire.value_frames({mark(part): 1.5}), **claim)
        for suffix, part in {".progress": "metric", ".checkpoint": "checkpoint"}.items():
            worker.journal_append(id + suffix, None, *wire.value_frames(mark(part)), **claim)
        put(worker, "jobs", f"{id}/model.pt", "file", claim=(id, claim["fence"]))
        put(worker, "files", "model.pt", "named-file", claim=(id, claim["fence"]))
        if id == "done":
            worker.ack(id, result=wire.pack(mark("result")), **claim)
        else:
            worker.save_post_mortem(id, data=mark("frames").encode(), **claim)
            error = {"type": "Error", "message": mark("error"), "traceback": mark("traceback")}
            worker.nack(id, error=error, retry=False, **claim)
    put(owner, "code", f"{'0' * 64}.tar.gz", "code")
    scheduled = wire.Envelope("x", fn, wire.pack([mark("schedule")]), wire.pack({})).to_bytes()
    owner.set_schedule(Schedule(name="nightly", queue="gpu", cron=YEARLY, envelope=scheduled))
    return name


def markers_read_by(server, token, content):
    """Request every route and page with fields that name the marked jobs, and return the markers found."""
    reads = [{"jobs": "1"}, {"compare": "failed done"}, {"find": "train"}, {}]
    for id in ("failed", "done"):
        reads += [{view: id} for view in ("job", "sweep", "runs")]
        journals = [id + suffix for suffix in ("", *SIBLINGS)]
        reads += [{"id": journal, "invocation_id": id, "wait": "0"} for journal in journals]
        reads.append({"rows": [[id, None]], "journals": [[each, -1] for each in journals], "most": 9})
        reads.append({"rows": [[id, None]], "journals": [[each, -1, False] for each in journals]})
        files = ("jobs", f"{id}/model.pt"), ("files", "model.pt"), ("code", f"{'0' * 64}.tar.gz")
        reads += [{"name": name, "key": key, "operation": "get", "invocation_id": id} for name, key in files]
    reads += [{"kind": "upload", "owner": "own", "names": [content], "name": content, "start": 0}]
    reads += [{"searches": [{"name": "train"}], "queue": "gpu", "worker_id": "own", "timeout_s": 0}]
    text = b""
    for path, operations in server.get("/openapi.json").json()["paths"].items():
        if re.search("/(cancel|withdraw|requeue|resume|trim)$", path):  # the owner would change the jobs
            continue
        for method, operation in operations.items():
            body = next(iter(operation.get("requestBody", {}).get("content", {}).values()), {})
            known = {each["name"] for each in operation["parameters"]}
            known |= body.get("schema", {}).get("properties", {}).keys()
            relevant = {
                repr(found := {key: each[key] for key in each if key in known}): found for each in reads
            }
            for fields in relevant.values():
                if set(re.findall(r"{(\w+)}", path)) <= {"ns", *fields}:
                    response = send(server, (token, ""), method, path, operation, fields)
                    text += response.content
                    if path.endswith("/presign") and response.status_code == 200:
                        text += server.http.get(response.json()["url"]).content
    parts = set(re.findall(f"{MARKER}-([a-z-]+);", text.decode("latin-1")))
    return parts | ({"environment"} if SECRET.encode() in text else set())


@pytest.mark.slow
@pytest.mark.parametrize("owner", ["alice", None])
def test_a_job_is_private_until_its_owner_shares_it(server, owner):
    tokens = {user: server.token("producer", user=user) for user in ("alice", "bob", None)}
    with (
        contextlib.closing(HttpDispatch(server.url, token=tokens[owner])) as plane,
        contextlib.closing(HttpDispatch(server.url, token=server.token("worker"))) as worker,
    ):
        content = plant_markers(plane, worker)
        # The keys without an owner are for everybody, like the datasets of `lakeshore put`.
        public = set() if owner else {"named-file", "code"}
        assert markers_read_by(server, tokens[owner], content) == {*PARTS, "environment"}
        assert markers_read_by(server, tokens["bob"], content) == public
        assert not owner or not markers_read_by(server, tokens[None], content)

        queue = SyncQueue("gpu", dispatch=plane)
        queue.share(["failed", "done"])
        shared = markers_read_by(server, tokens["bob"], content)
        assert shared == set(PARTS) - {"named-file", "code", "schedule"} | public
        asked = {"key": "done/model.pt", "operation": "get"}
        path = protocol.PRESIGN.path(ns="default", name="jobs")
        url = server.post(path, json.dumps(asked).encode(), token=tokens["bob"]).reply["url"]
        assert server.http.get(url).status_code == 200
        queue.unshare(["failed", "done"])
        assert server.http.get(url).status_code == 403
        assert markers_read_by(server, tokens["bob"], content) == public


def test_a_search_does_not_reveal_the_arguments_or_tags_of_a_private_job(client):
    alice, bob = (SyncQueue("gpu", dispatch=client(name)) for name in ("alice", "bob"))
    own = bob.submit(thunk(round, 1.5, ndigits=3), tags=["x"])
    others = [alice.submit(thunk(round, 1.5, ndigits=3), tags=["x"]) for _ in range(3)]
    for search in ({"tags": ["x"]}, {"args": {"ndigits": 3}}):
        assert [row["id"] for row in bob.invocations(limit=2, **search)] == [own]
        assert len(alice.invocations(**search)) == 3
    assert [row["id"] for row in bob.invocations(name="round")] == [*reversed(others), own]


def test_a_stream_stops_when_its_job_is_no_longer_shared(client):
    alice, bob, worker = client("alice"), client("bob"), client(None, "worker")
    alice.submit("gpu", b"e", id="job", tags=[SHARED])
    claim = {"worker_id": "w", "fence": worker.claim("gpu", "w").fence}
    worker.journal_append("job", None, b"first", **claim)
    frames = bob.journal_read("job", timeout=60)
    assert next(frames) == (0, b"first")
    alice.tag("job", remove=[SHARED])
    worker.journal_append("job", None, b"second", **claim)
    with pytest.raises(DispatchError, match="belongs to alice, and is private"):
        next(frames)


def test_a_shared_worker_gives_a_job_no_private_result(client):
    alice, bob = (SyncQueue("gpu", dispatch=client(name)) for name in ("alice", "bob"))
    with SyncQueue("gpu", dispatch=client(None, "worker")).worker(allow_pickled=True, retries=0):
        first = alice.submit(thunk(lambda: 8))
        assert alice.result(first, timeout=60) == 8
        with pytest.raises(InvocationFailed, match="private"):
            bob.result(bob.submit(thunk(lambda x: x, result_of(first))), timeout=60)
        alice.share(first)
        assert bob.result(bob.submit(thunk(lambda x: x, result_of(first))), timeout=60) == 8


def test_a_token_without_a_user_reads_the_children_that_it_has_submitted(client):
    alice, service, other = client("alice"), client(None), client(None)
    alice.submit("gpu", b"e", id="parent")
    service.submit("gpu", b"e", id="child", parent="parent")
    rows = [plane.get(id) for plane in (service, other, alice) for id in ("parent", "child")]
    assert ["private" in row for row in rows] == [True, False, True, True, False, False]


def test_each_member_has_their_own_schedule_names(server, client):
    planes = client("alice"), client("bob"), client("eve", "admin")
    alice, bob, admin = (SyncQueue("gpu", dispatch=plane) for plane in planes)
    for queue in (alice, bob, alice):
        queue.schedule(thunk(pow, 2, 3), YEARLY)
    assert [(each.name, each.owner) for each in bob.schedules()] == [("alice/pow", "alice"), ("pow", "bob")]
    assert bob.status(bob.run_schedule("pow"))["owner"] == "bob"
    with pytest.raises(DispatchError, match="belongs to alice"):
        bob.run_schedule("alice/pow")
    assert [bob.unschedule("pow"), bob.unschedule("pow"), admin.unschedule("pow")] == [True, False, False]
    admin.schedule(thunk(pow, 2, 4), YEARLY, name="alice/pow")
    assert admin.status(admin.run_schedule("alice/pow"))["owner"] == "alice"
    server.plane.set_schedule(Schedule(name="pow", queue="gpu", cron=YEARLY))
    assert [(each.name, each.owner) for each in alice.schedules()] == [("/pow", None), ("pow", "alice")]


def test_a_member_releases_their_process_after_pruning_its_jobs(client):
    alice, worker = client("alice"), client(None, "worker")
    alice.submit("gpu", cell_envelope(), id="cell")
    worker.ack(worker.claim("gpu", "w").id, "w", result=b"")
    holder = Holder("w", "gpu", "host", "kernel", 1)
    worker.report_holder(holder)
    assert alice.prune(older_than=0) == 1
    worker.report_holder(holder)
    assert alice.release_holder("gpu", "w", "kernel")


def test_why_suggests_only_commands_that_the_caller_may_use(client):
    planes = client("alice"), client("bob"), client("eve", "admin"), client(None)
    alice, _, admin, _ = queues = [SyncQueue("gpu", dispatch=plane) for plane in planes]
    job = alice.submit(1)
    admin.pause()
    assert ["resume" in queue.why(job).command for queue in queues] == [False, False, True, True]
    assert "only an admin" in alice.why(job).text
    alice.cancel(job)
    assert ["requeue" in queue.why(job).command for queue in queues] == [True, False, True, True]


def test_a_client_notices_that_a_personal_token_has_replaced_its_token(server, tmp_path):
    file = tmp_path / "token"
    file.touch(0o600)
    text, shared = server.app.context.tokens.create(ns="default", role="producer")
    file.write_text(text)
    with contextlib.closing(HttpDispatch(server.url, token=file)) as plane:
        assert plane.token_user() is None
        file.write_text(server.token("producer", user="bob"))
        server.app.context.tokens.revoke(shared.id)
        wait_until(lambda: plane.get(plane.submit("gpu", b"e", id=new_id())).get("owner"))
        assert plane.token_user() == "bob"
