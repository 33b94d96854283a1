"""The user is told once how a job or a sweep has ended, and the address is shown nowhere."""

import base64
import email.utils
import json
import os
import re
import subprocess
import sys
import threading
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psutil
import pytest
from support import postgres_server
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, SyncQueue, run_worker, thunk
from lakeshore.cli.app import run
from lakeshore.operations.summary import name_of
from lakeshore.queues import notice
from lakeshore.queues.batch import Batch
from lakeshore.queues.job import submission
from lakeshore.worker.notifications import notice as sending

SECRET = "T0KEN"


class Webhook(ThreadingHTTPServer):
    """A chat tool's server; it answers with the statuses in `answers`, then with 200."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.texts, self.answers, self.requests = [], [], []
        self.headers, self.body = {}, b""
        self.root = f"http://127.0.0.1:{self.server_port}"
        self.url = f"{self.root}/hooks/{SECRET}"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        assert SECRET in self.path
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append((self.path, self.headers, body))
        self.server.texts.append(body["text"])
        self.send_response(self.server.answers.pop(0) if self.server.answers else 200)
        self.send_header("Location", self.server.url)
        for name, value in {**self.server.headers, "Content-Length": str(len(self.server.body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(self.server.body)

    def log_message(self, *args):
        pass


@pytest.fixture
def webhook():
    with Webhook() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture(params=["sqlite", "postgres", "http"])
def plane(request, tmp_path):
    if request.param == "sqlite":
        with Dispatch(tmp_path / "d.sqlite") as opened:
            yield opened
    elif request.param == "postgres":
        from lakeshore.planes.postgres import PostgresDispatch

        with PostgresDispatch(postgres_server.shared_dsn()) as opened:
            yield opened
    else:
        from lakeshore.server import Options, create_app
        from lakeshore.server.run import background

        with (
            Dispatch(tmp_path / "d.sqlite") as store,
            background(create_app(store, Options(auth=False))) as url,
            closing(HttpDispatch(url)) as opened,
        ):
            yield opened


@pytest.fixture
def q(tmp_path):
    with Dispatch(tmp_path / "dispatch.sqlite") as opened:
        yield SyncQueue("gpu", dispatch=opened)


def train(lr):
    return 1 / lr


def drain(q, **options):
    """Run jobs until none is queued or running."""

    def is_done():
        counts = q.plane.queues()[q.name]
        return not (counts.get("queued") or counts.get("running"))

    run_worker(q, stop=is_done, retries=0, log=False, **options)


@pytest.mark.variants("sqlite-inline", "postgres-process", "http-inline")
@pytest.mark.parametrize("isolation", ["inline", "process"])
def test_a_job_and_a_sweep_are_told_once_each(plane, webhook, isolation):
    q = SyncQueue(f"gpu-{isolation}", dispatch=plane)
    first, *calls = (thunk(train, lr).with_options(transport="pickle") for lr in (0.1, 0.1, 0.2, 0))
    job, sweep = q.submit(first, notify=webhook.url), q.submit_many(calls, notify=webhook.url)
    drain(q, isolation=isolation, allow_pickled=True)
    assert q.result(job) == 10
    assert [q.status(id)["state"] for id in sweep] == ["succeeded", "succeeded", "failed"]
    one, many = sorted(webhook.texts, reverse=True)
    assert re.fullmatch(r"Job train: succeeded after [\d.]+ s", one)
    assert re.fullmatch(r"3 jobs of train: 2 succeeded, 1 failed after [\d.]+ s", many)


@pytest.mark.quick
def test_each_job_of_a_schedule_is_told(plane, webhook):
    q = SyncQueue("nightly", dispatch=plane)
    call = thunk(train, 0).with_options(transport="pickle")
    q.schedule(call, "0 3 * * *", name="train", notify=webhook.url, tags="paper")
    job = q.run_schedule("train")
    drain(q, allow_pickled=True)
    assert [text.partition(" after ")[0] for text in webhook.texts] == ["Job train: failed"]
    assert plane.get(job)["tags"] == ["paper"]
    assert webhook.url.encode() not in plane.envelope(job)
    assert q.unschedule("train")
    with pytest.raises(ValueError, match="notify.*call"):
        q.schedule({"path": "a.png"}, "@daily", name="plain", notify=webhook.url)


def test_jobs_of_several_names_are_counted_and_a_plain_value_has_none(q, webhook):
    q.submit_many([thunk(train, 1), thunk(abs, 1)], notify=webhook.url)
    q.submit({"path": "a.png"}, notify=webhook.url)
    names = {name_of(q.plane, row["id"]) for row in q.invocations()}
    assert names == {"train", "abs", None, "notice of 2 jobs", "notice of 1 job"}
    drain(q)
    assert [text.partition(":")[0] for text in sorted(webhook.texts)] == ["2 jobs", "Job"]


def test_a_notice_comes_before_the_jobs_that_wait(q, webhook):
    first = q.submit(thunk(train, 1), notify=webhook.url)
    later = q.submit(thunk(train, 2), priority=100)
    run_worker(q, once=True)
    assert q.status(later)["state"] == "succeeded"
    run_worker(q, once=True)
    last = q.submit(thunk(train, 3), priority=100)
    run_worker(q, once=True)
    assert (q.status(first)["state"], q.status(last)["state"], len(webhook.texts)) == (
        "succeeded",
        "queued",
        1,
    )


def test_a_key_gives_one_notice_however_often_it_is_submitted(q, webhook):
    ids = {q.submit(thunk(train, 1), key="nightly", notify=webhook.url) for _ in range(3)}
    drain(q)
    ids.add(q.submit(thunk(train, 1), key="nightly", notify=webhook.url))
    drain(q)
    assert (len(ids), len(webhook.texts), q.count("succeeded")) == (1, 1, 2)


def test_an_address_is_shown_nowhere_also_when_it_fails(q, webhook, monkeypatch, capfd, caplog):
    monkeypatch.setattr(notice, "BACKOFF", 0.0)
    monkeypatch.setenv("LAKESHORE_URL", "")
    caplog.set_level(0)
    webhook.answers = [408, 429, 500, 503]
    job = q.submit(thunk(train, 1), notify=webhook.url)
    drain(q)
    told = next(row for row in q.invocations() if row["id"] != job)
    assert (q.status(job)["state"], told["state"], len(webhook.texts)) == ("succeeded", "failed", 4)
    assert re.fullmatch("NotSent: .* 503", told["error"])
    place = ["--plane", str(q.plane.path)]
    for command in (["ls"], ["show", told["id"]], ["why", told["id"]], ["logs", told["id"]]):
        for form in ([], ["--json"]):
            assert run([*command, *form, *place]) == 0
    assert run(["result", told["id"], *place]) == 1
    shown = "".join(capfd.readouterr())
    assert "notice of train" in shown
    assert SECRET not in shown + caplog.text + repr(q.invocations()) + str(q.why(told["id"]))


def first_attempt(q, address, **options):
    """Run a job and one attempt of its notice; return the notice's row."""
    job = q.submit(thunk(train, 1), notify=address)
    run_worker(q, once=True)
    run_worker(q, once=True, **options)
    return next(row for row in q.invocations() if row["id"] != job)


@pytest.mark.variants("inline-seconds")
@pytest.mark.parametrize(
    ("isolation", "form"), [("inline", "seconds"), ("process", "seconds"), ("inline", "date")]
)
def test_a_notice_waits_as_long_as_the_service_asks(q, webhook, isolation, form):
    began = time.time()
    wait = "600" if form == "seconds" else email.utils.formatdate(began + 660, usegmt=True)
    webhook.answers, webhook.headers = [429], {"Retry-After": wait}
    told = first_attempt(q, webhook.url, isolation=isolation)
    assert told["state"] == "queued"
    assert told["not_before"] >= began + 600
    assert run_worker(q, once=True) == 0


@pytest.mark.parametrize(("isolation", "status"), [("inline", 302), ("inline", 410), ("process", 404)])
def test_a_final_refusal_has_the_reason_and_is_not_repeated(q, webhook, isolation, status):
    webhook.answers, webhook.body = [status], b"channel_is_archived"
    told = first_attempt(q, webhook.url, isolation=isolation)
    assert (told["state"], len(webhook.texts)) == ("failed", 1)
    assert re.fullmatch(f"NotSent: .* {status}: channel_is_archived", told["error"])


@pytest.mark.parametrize(
    "body",
    [
        "<pre>Cannot POST /hooks/T0KEN?sig=s1gnature</pre>",
        "Cannot POST %2Fhooks%2Ft0ken&#63;sig=xs1gnaturex for lab:hush, Basic bGFiOmh1c2g=",
        "Cannot POST" + " " * 4081 + "T0KEN" * 1000,
    ],
    ids=["plain", "encoded", "cut"],
)
def test_a_response_that_quotes_the_address_is_shown_without_it(q, webhook, body):
    webhook.answers, webhook.body = [404], body.encode()
    error = first_attempt(q, webhook.url.replace("//", "//lab:hush@") + "?sig=s1gnature")["error"]
    assert "Cannot POST" in error
    assert not re.search("t0k|s1gn|hush|bGFi", error, re.IGNORECASE)


@pytest.mark.parametrize(
    ("end", "body", "shown"),
    [
        (
            "/sendMessage?chat_id=4711",
            "Bad Request: chat not found (4711)",
            "Bad Request: chat not found (…)",
        ),
        (
            "/chat/webhooks?token=abc",
            "Unknown Webhook: invalid token abc",
            "Unknown Webhook: invalid token …",
        ),
        ("/my-run-is-done", "topic my_run_is_done is not known", "topic … is not known"),
        ("/tulip?rose", "no tulip, no rose", "no …, no …"),
        ("/abcdefghijklmnopqrst", "bad key abcdefghij...", "bad key …..."),
    ],
)
def test_a_refusal_keeps_its_ordinary_words(q, webhook, end, body, shown):
    webhook.answers, webhook.body = [400], body.encode()
    assert first_attempt(q, webhook.url + end)["error"].endswith(f"400: {shown}")


def test_a_password_and_other_alphabets_in_an_address(q, webhook):
    told = first_attempt(q, webhook.url.replace("//", "//lab:p%40ss@") + "?title=Läufe")
    ((path, headers, _),) = webhook.requests
    assert (told["state"], path) == ("succeeded", f"/hooks/{SECRET}?title=L%C3%A4ufe")
    assert headers["Authorization"] == f"Basic {base64.b64encode(b'lab:p@ss').decode()}"


@pytest.mark.parametrize("start", ["", "/powerautomate/automations/direct"])
def test_a_teams_workflow_gets_an_adaptive_card(q, webhook, start):
    path = f"{start}/workflows/0a1b/triggers/manual/paths/invoke?sp=%2Ftriggers%2Frun&sig={SECRET}"
    first_attempt(q, webhook.root + path)
    ((asked, _, body),) = webhook.requests
    (attachment,) = body["attachments"]
    assert (asked, body["type"]) == (path, "message")
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    assert attachment["content"]["body"][0]["text"].startswith("Job train: succeeded")


def test_discord_gets_content_and_its_slack_address_text(q, webhook):
    for end in ("?thread_id=7", "/slack"):
        first_attempt(q, f"{webhook.root}/api/webhooks/12/{SECRET}{end}")
    (path, _, body), (_, _, slack) = webhook.requests
    assert path.endswith("?thread_id=7&wait=true")
    assert body["content"].startswith("Job train: succeeded")
    assert list(slack) == ["text"]


def test_a_command_that_takes_too_long_is_ended_with_its_children(tmp_path, monkeypatch):
    pids, wait = tmp_path / "pids", subprocess.Popen.wait

    def wait_until_started(process, timeout=None):
        wait_until(lambda: pids.exists() and len(pids.read_text().split()) == 2)
        return wait(process, None if timeout is None else 0.01)

    def has_ended(pid):
        try:
            return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    monkeypatch.setattr(subprocess.Popen, "wait", wait_until_started)
    script = f"(sleep 300 & echo $! >>'{pids}'); sleep 300 & echo $! >>'{pids}'; wait"
    assert f"{sending.TIMEOUT:g} s" in sending.send("text", ["sh", "-c", script])
    wait_until(lambda: all(has_ended(int(pid)) for pid in pids.read_text().split()))


WRITE = """
import os, sys
print(sys.argv[1:], *os.environ.keys() & {"LAKESHORE_CLIENT_TOKEN"}, file=open("told", "a"))
"""


@pytest.mark.parametrize("isolation", ["inline", "process"])
def test_a_command_gets_the_text_as_one_argument(q, tmp_path, monkeypatch, isolation):
    (tmp_path / "write.py").write_text(WRITE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LAKESHORE_CLIENT_TOKEN", SECRET)
    monkeypatch.setenv("LAKESHORE_NOTIFY", f"{sys.executable} write.py")
    seen = q.submit(thunk(os.getenv, "LAKESHORE_NOTIFY"), notify=True)
    named = thunk(train, 1).with_options(name="$(id) `id`")
    q.submit(named, notify=[sys.executable, "write.py", "{}", "x"])
    drain(q, isolation=isolation)
    first, second = (tmp_path / "told").read_text().splitlines()
    assert re.fullmatch(r"\['Job getenv: succeeded after [^']*'\]", first)
    assert re.fullmatch(r"\['Job \$\(id\) `id`: succeeded after [^']*', 'x'\]", second)
    if isolation == "process":
        assert q.result(seen) is None


@pytest.mark.parametrize(
    ("address", "says"),
    [
        (["/no/such/program"], "FileNotFoundError"),
        ("false", "exit code 1"),
        ("{absent_url}/T0KEN", "ConnectionRefusedError"),
    ],
)
def test_what_cannot_be_told_harms_no_job(q, monkeypatch, absent_url, address, says):
    monkeypatch.setattr(notice, "RETRIES", 0)
    if isinstance(address, str):
        address = address.format(absent_url=absent_url)
    job = q.submit(thunk(train, 1), notify=address)
    drain(q)
    (told,) = q.invocations(state="failed")
    assert says in told["error"]
    assert q.result(job) == 1


def test_without_an_address_the_submit_and_the_notice_say_so(q, monkeypatch):
    monkeypatch.delenv("LAKESHORE_NOTIFY", raising=False)
    monkeypatch.setattr(notice, "RETRIES", 0)
    with pytest.warns(notice.NotifyWarning, match="LAKESHORE_NOTIFY") as warned:
        q.submit(thunk(train, 1), notify=True)
    assert warned[0].filename == __file__
    drain(q)
    (told,) = q.invocations(state="failed")
    assert told["error"].startswith("NotSent: LAKESHORE_NOTIFY")


def test_a_worker_that_takes_no_code_takes_no_address(q, webhook, monkeypatch):
    monkeypatch.setenv("LAKESHORE_NOTIFY", webhook.url)
    q.submit(thunk(pow, 2, 3), notify=True)
    q.submit(thunk(pow, 2, 3), notify=f"{webhook.url}/another")
    drain(q, allow_pickled=False)
    (told,) = q.invocations(state="failed")
    assert "--allow-pickled" in told["error"]
    assert len(webhook.texts) == 1


@pytest.mark.parametrize(
    "address",
    [
        "",
        None,
        [],
        "hooks.example.com/services/T0KEN",
        "ntfy://T0KEN",
        "https://a b/T0KEN",
        "http://example.com:port/T0KEN",
        "http://[::1/T0KEN",
        "http:///T0KEN",
        "http://example.com/T0KEN\0",
        "say T0KEN\0",
        ["say", "T0KEN\0"],
        ["x", 3],
        "say 'T0KEN",
    ],
)
def test_what_is_no_address_is_refused_unseen(q, address):
    with pytest.raises(ValueError, match="webhook") as refused:
        q.submit(thunk(train, 1), notify=address)
    assert SECRET not in str(refused.value)
    assert not q.invocations()


def test_a_job_whose_worker_was_killed_is_told_once(q, webhook, tmp_path):
    def wait_for_a_file(path):
        import pathlib
        import time

        print("up", flush=True)
        while not pathlib.Path(path).exists():
            time.sleep(0.01)

    job = q.submit(thunk(wait_for_a_file, str(tmp_path / "go")), notify=webhook.url)
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", "gpu"]
    with subprocess.Popen(command, env={**os.environ, "LAKESHORE_HOME": str(tmp_path)}) as daemon:
        try:
            next(q.logs(job, timeout=60))
        finally:
            daemon.kill()
    (tmp_path / "go").touch()
    with q.worker():
        wait_until(lambda: webhook.texts)
        wait_until(lambda: not q.count() and not q.count("running"))
    assert len(webhook.texts) == 1
    assert q.status(job)["attempt"] == 2


def test_a_sweep_with_a_key_that_has_grown_is_told_of_again(q, webhook):
    for count in (2, 3, 3):
        items = [submission(thunk(train, 1), batch=Batch(q.plane), key=f"grid:{n}") for n in range(count)]
        notice.submit_with_notice(q.plane, q.name, items, webhook.url)
        drain(q)
    assert [text.partition(":")[0] for text in webhook.texts] == ["2 jobs of train", "3 jobs of train"]
