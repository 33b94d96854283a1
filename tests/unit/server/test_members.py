"""A personal producer token changes nothing of another owner, and reads none of their variables."""

import contextlib
import json
import re
from dataclasses import replace

import pytest
from support.waiting import wait_until

from lakeshore import DispatchError, HttpDispatch, SyncQueue, thunk, wire
from lakeshore.ids import new_id
from lakeshore.planes import protocol
from lakeshore.planes.content.store import Use
from lakeshore.planes.contract import KINDS
from lakeshore.planes.holders import Holder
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
    add(200, "producer/await", claim)
    add(200, "producer/invocations/{id}/result/stream", {"id": "running", "wait": "0"})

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
    add(200, below("content", "read check write bytes"), {"name": CONTENT, "start": 0, "bytes": b"other"})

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
    victim.submit("gpu", call_envelope(), id="queued")
    victim.journal_append("topic", None, b"post")
    victim.set_schedule(Schedule(name="nightly", queue="gpu", cron=YEARLY, envelope=call_envelope()))
    victim.content_store.put(Use("upload", "upload"), {CONTENT: Source.of(DATA)})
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


def test_only_the_owner_admins_and_workers_read_variables(client):
    alice = client("alice")
    alice.content_store.put(Use("upload", "upload"), {CONTENT: Source.of(DATA)})
    readers = alice, client("eve", "admin"), client(None, "worker"), client("bob"), client(None)
    for envelope in (call_envelope(), cell_envelope(), call_envelope(CONTENT, (CONTENT,))):
        id = alice.submit("gpu", envelope, id=new_id())
        copies = [reader.envelope(id) for reader in readers]
        assert copies[:3] == [envelope] * 3
        assert not re.search(f"{SECRET}|{CONTENT}".encode(), b"".join(copies[3:]))
        with pytest.raises(DispatchError, match="cannot run"):
            readers[3].submit(
                "gpu", replace(wire.Envelope.from_bytes(copies[3]), id="copy").to_bytes(), id="copy"
            )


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
