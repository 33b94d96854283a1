"""The plane behind pgbouncer: sessions are handed around between transactions, and nothing else changes.

`pgbouncer` is Debian's package of that name; without it its tests are skipped.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import select
import shutil
import socket
import socketserver
import subprocess
import sys
import textwrap
import threading
import time
import uuid

import pytest
from support import postgres_server
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import PlaneUnavailable, Submission
from lakeshore.conformance import check, rules

psycopg = pytest.importorskip("psycopg", reason="needs the extra lakeshore[postgres]")
from lakeshore.planes.postgres import PostgresDispatch  # noqa: E402 - after the skip

RULES = list(rules())[:: 1 if LONG else 10]
"""``LONG_TESTS=1`` runs the whole suite through it."""

INI = """
[databases]
* = host={server.folder} port={server.port} user=postgres
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = {mode}
default_pool_size = {size}
max_client_conn = 400
ignore_startup_parameters = {ignored}
server_reset_query_always = 0
"""


class Bouncer:
    """pgbouncer before a server, on a free port of loopback."""

    def __init__(self, server, mode, ignored):
        program = shutil.which("pgbouncer") or "/usr/sbin/pgbouncer"
        if not os.access(program, os.X_OK):
            pytest.skip("needs pgbouncer: Debian's package of that name")
        self.port = postgres_server.free_port("127.0.0.1")
        folder = server.folder / uuid.uuid4().hex
        folder.mkdir(mode=0o755)
        (folder / "pgbouncer.ini").write_text(
            INI.format(
                server=server, port=self.port, mode=mode, ignored=ignored, size=40 if mode == "session" else 6
            )
        )
        self._command = [program, "-q", folder / "pgbouncer.ini"]
        self.start()

    def start(self):
        user = {}
        if os.geteuid() == 0:  # it refuses to run as root
            nobody = pwd.getpwnam("nobody")
            user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        self.process = subprocess.Popen(self._command, cwd="/", stderr=subprocess.DEVNULL, **user)
        try:
            wait_until(self._accepts_connections)
        except AssertionError:
            self.close()
            raise

    def _accepts_connections(self):
        assert self.process.poll() is None
        try:
            # By default, one attempt that gets no answer would take 130 s, which is more than the whole wait.
            psycopg.connect(self.dsn("postgres"), connect_timeout=5).close()
        except psycopg.OperationalError:
            return False
        return True

    def dsn(self, database):
        return f"postgresql://postgres@127.0.0.1:{self.port}/{database}"

    def close(self):
        self.process.terminate()
        self.process.wait(60)


@pytest.fixture(scope="module")
def server():
    with postgres_server.own("fsync=off") as made:
        yield made


@pytest.fixture(scope="module", params=["transaction", "transaction, options ignored", "session"])
def bouncer(request, server):
    mode, _, rest = request.param.partition(",")
    made = Bouncer(server, mode, "extra_float_digits,options" if rest else "extra_float_digits")
    yield made
    made.close()


@pytest.fixture
def database(server):
    return server.fresh().split("/")[3].split("?")[0]


@pytest.fixture(scope="module")
def suite(server):
    return server.fresh().split("/")[3].split("?")[0]


@pytest.mark.parametrize("rule", RULES)
def test_rule(bouncer, suite, rule):
    (outcome,) = check(lambda: PostgresDispatch(bouncer.dsn(suite)), only=[rule])
    assert outcome.ok, outcome.detail


def test_nothing_is_prepared_in_a_session_that_is_handed_on(bouncer, database, server):
    with PostgresDispatch(bouncer.dsn(database)) as dp:
        assert dp._database.pooled and dp._database.plain
        for n in range(30):
            dp.submit("q", b"", id=f"j{n}")
            dp.ack(dp.claim("q", "w").id, "w")
        with psycopg.connect(bouncer.dsn(database), autocommit=True, prepare_threshold=None) as raw:
            assert raw.execute("SELECT name FROM pg_prepared_statements").fetchall() == []
            assert raw.execute("SHOW enable_seqscan").fetchone() == ("on",), (
                "others' sessions are as they were"
            )


@pytest.mark.variants("transaction")
def test_a_wait_ends_by_what_another_process_does(bouncer, database, monkeypatch):
    monkeypatch.setattr("lakeshore.planes.notifier.SAFETY", 600.0)
    with PostgresDispatch(bouncer.dsn(database)) as dp:
        got = []
        waiter = threading.Thread(target=lambda: got.append(dp.claim("q", "w", wait=600)), daemon=True)
        waiter.start()
        wait_until(lambda: dp._notifier._subscriptions)
        assert not dp._notifier.is_listening
        code = """
            import sys
            from lakeshore.planes.postgres import PostgresDispatch
            with PostgresDispatch(sys.argv[1]) as dp:
                dp.submit("q", b"", id="j")
                print(dp.result("j", timeout=60))
        """
        other = subprocess.Popen(
            [sys.executable, "-c", textwrap.dedent(code), bouncer.dsn(database)],
            stdout=subprocess.PIPE,
            text=True,
        )
        with other:
            try:
                assert wait_until(lambda: got)[0].id == "j"
                dp.ack("j", "w", fence=1, result=b"r")
                assert other.communicate(timeout=60)[0] == "b'r'\n"
            finally:
                other.kill()


@pytest.mark.variants("transaction")
def test_many_threads_of_two_processes_mix_no_statements(bouncer, database):
    """A session knows another client's prepared statement by the name of one's own: it would run that one."""
    code = """
        import sys, threading
        from lakeshore.planes.postgres import PostgresDispatch
        me, shift = sys.argv[2], int(sys.argv[3])
        with PostgresDispatch(sys.argv[1], ns=me) as dp:
            jobs = int(sys.argv[4])
            for n in range(shift):  # so that the two number their statements differently
                dp.get("none"), dp.count("q")
            def work(name):
                for n in range(jobs):
                    id = f"{name}-{n}"
                    dp.submit(name, b"", id=id)
                    assert dp.cancel(id) and dp.get(id)["state"] == "cancelled"
                    assert dp.requeue(id) and dp.get(id)["state"] == "queued"
                    held = dp.claim(name, name)
                    dp.nack(held.id, name, error="x", fence=held.fence, retry=False)
            threads = [threading.Thread(target=work, args=(f"w{k}",)) for k in range(8)]
            [t.start() for t in threads]
            [t.join() for t in threads]
            print(sum(counts["failed"] for counts in dp.queues().values()), dp.count("q"))
    """
    jobs = 40 if LONG else 6
    processes = [
        subprocess.Popen(
            [
                sys.executable,
                "-c",
                textwrap.dedent(code),
                bouncer.dsn(database),
                f"n{k}",
                str(5 * k),
                str(jobs),
            ],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for k in range(2)
    ]
    for process in processes:
        out, err = process.communicate(timeout=120)
        assert (out, err) == (f"{8 * jobs} 0\n", "")


@pytest.mark.parametrize("of", ["ROLE postgres IN DATABASE", "DATABASE"])
def test_settings_of_a_role_reach_no_transaction(server, database, of):
    made = Bouncer(server, "transaction", "extra_float_digits")
    try:
        with psycopg.connect(server.dsn(), autocommit=True) as raw:
            for setting in (
                "default_transaction_isolation = serializable",
                "default_transaction_read_only = on",
                "synchronous_commit = off",
                "standard_conforming_strings = off",
                "statement_timeout = '20s'",
                "extra_float_digits = -15",
                "search_path = mine",
            ):
                raw.execute(f"ALTER {of} {database} SET {setting}")
        with PostgresDispatch(made.dsn(database)) as dp:
            assert dp._database.pooled
            dp.submit("q", b"\0\\'\xff", id="a")
            dp.submit_many("q", [Submission(envelope=b"\0\\'\xff", id=f"m{n}") for n in range(3)])
            assert dp.envelope("m1") == b"\0\\'\xff"
            assert abs(dp.get("a")["submitted_at"] - time.time()) < 60
            with dp._database.connection(writing=True) as tx:
                tx.begin()
                assert tx.raw.execute("SHOW synchronous_commit").fetchone() == ("on",)
                assert tx.raw.execute("SHOW statement_timeout").fetchone() == ("0",)
                tx.roll_back()
    finally:
        made.close()


class Refusing(socketserver.ThreadingTCPServer):
    """A proxy that refuses sessions with the startup parameter `options`, in its own words.

    The messages: https://www.postgresql.org/docs/current/protocol-message-formats.html.
    """

    daemon_threads = True

    def __init__(self, server, words, *, refuses=lambda startup: b"\0options\0" in startup):
        super().__init__(("127.0.0.1", 0), Refusal)
        self.target, self.words, self.refuses = f"{server.folder}/.s.PGSQL.{server.port}", words, refuses
        self.refused = 0


class Refusal(socketserver.BaseRequestHandler):
    def handle(self):
        while True:
            size = self.request.recv(4)
            startup = self.request.recv(int.from_bytes(size, "big") - 4, socket.MSG_WAITALL)
            if startup[:2] != b"\x04\xd2":  # else it asks for encryption, or cancels
                break
            self.request.sendall(b"N")
        if self.server.refuses(startup):
            self.server.refused += 1
            body = b"SFATAL\0C0A000\0M" + self.server.words.encode() + b"\0\0"
            self.request.sendall(b"E" + (len(body) + 4).to_bytes(4, "big") + body)
            return
        with socket.socket(socket.AF_UNIX) as there:
            there.connect(self.server.target)
            there.sendall(size + startup)
            ends = {self.request: there, there: self.request}
            while True:
                for end in select.select([*ends], [], [])[0]:
                    data = end.recv(65536)
                    if not data:
                        return
                    ends[end].sendall(data)


@contextlib.contextmanager
def refusing(*args, **options):
    with Refusing(*args, **options) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        yield proxy, f"postgresql://postgres@127.0.0.1:{proxy.server_address[1]}/"
        proxy.shutdown()


@pytest.mark.parametrize(
    "words",
    [
        "Feature not supported: RDS Proxy currently doesn’t support command-line options.",
        "unsupported startup parameter in options: enable_seqscan",
        "Diese Anmeldung geht hier nicht",
    ],
)
def test_whoever_refuses_settings_at_the_start_gets_none(server, database, words):
    with refusing(server, words) as (proxy, address), PostgresDispatch(address + database) as dp:
        assert dp._database.pooled
        refused = proxy.refused
        dp.submit("q", b"", id="j")
        dp.ack(dp.claim("q", "w").id, "w", result=b"r")
        assert dp.result("j", timeout=60) == b"r"
        with dp._database.connection(writing=True) as tx:
            tx.begin()
            assert tx.raw.execute("SHOW enable_seqscan").fetchone() == ("off",)
            tx.roll_back()
        assert proxy.refused == refused


def test_another_refusal_is_no_pooler_s(server, database):
    """As of a server that is starting, or a wrong password."""
    first = iter([True])
    with refusing(server, "starting up", refuses=lambda _: next(first, False)) as (_, address):
        with pytest.raises(PlaneUnavailable, match="starting up"):
            PostgresDispatch(address + database)
        with PostgresDispatch(address + database) as dp:
            assert not dp._database.pooled


def test_a_pooler_that_restarts_is_ridden_out(server, database):
    made = Bouncer(server, "transaction", "extra_float_digits")
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: made.close())
        dp = stack.enter_context(PostgresDispatch(made.dsn(database)))
        dp.submit("q", b"", id="before")
        made.close()
        made.start()
        assert dp.submit("q", b"", id="after") == "after"
