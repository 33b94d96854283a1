"""Addresses, tokens, proxies, certificates, and the default plane."""

import asyncio
import copy
import logging
import os
import pickle
import re
import select
import shutil
import socket
import socketserver
import ssl
import subprocess
import threading
import traceback
from contextlib import closing
from dataclasses import replace

import pytest
from support.waiting import within
from unit.planes_http.real_server import RealServer
from unit.planes_http.scripted_server import TOKEN, drop, status, stream

from lakeshore import (
    Dispatch,
    DispatchError,
    HttpDispatch,
    InvocationFailed,
    LakeshoreError,
    PlaneUnavailable,
    SyncQueue,
    WaitTimeout,
    settings,
    wire,
)
from lakeshore.planes.default import open_plane
from lakeshore.planes.http.access import (
    Address,
    ConfigError,
    Secret,
    certificates,
    proxy_of,
    stored_token,
    token_file,
)
from lakeshore.planes.http.connection import _fix_for


@pytest.mark.parametrize(
    ("given", "url", "loopback"),
    [
        ("https://cp.example.com", "https://cp.example.com", False),
        ("https://CP.example.com:8443/lake/shore/", "https://cp.example.com:8443/lake/shore", False),
        ("http://127.0.0.1:8080/", "http://127.0.0.1:8080", True),
        ("http://127.9.9.9", "http://127.9.9.9", True),
        ("http://localhost:1", "http://localhost:1", True),
        ("http://lab.localhost", "http://lab.localhost", True),
        ("http://[::1]:8080", "http://[::1]:8080", True),
        ("http://[::ffff:127.0.0.1]", "http://[::ffff:127.0.0.1]", True),
        (" http://127.0.0.1:8080/\n", "http://127.0.0.1:8080", True),
        ("https://cp.example.com.", "https://cp.example.com.", False),
        ("https://10.0.0.1/a%20b", "https://10.0.0.1/a%20b", False),
    ],
)
def test_the_address_is_normalised_and_loopback_is_recognised(given, url, loopback):
    address = Address.read(given)
    assert (address.url, address.loopback) == (url, loopback)


@pytest.mark.parametrize("url", [f"https://user:{TOKEN}@cp.example.com", f"http://{TOKEN}@127.0.0.1"])
def test_a_password_in_the_url_is_refused_and_not_shown(url):
    with pytest.raises(DispatchError, match="pass token=") as caught:
        HttpDispatch(url)
    assert TOKEN not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("url", ["http://cp.example.com", "http://10.0.0.1:8080", "http://[2001:db8::1]"])
def test_plain_http_to_another_machine_needs_insecure(url):
    with pytest.raises(DispatchError, match=f"{re.escape(url)}.*insecure=True"):
        HttpDispatch(url, token=TOKEN)
    HttpDispatch(url, token=TOKEN, insecure=True).close()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"namespace": ""}, "namespace"),
        ({"namespace": "a\x00"}, "namespace.*control character"),
        ({"namespace": ".."}, r"'\.\.'.*URL"),
        ({"timeout": -1}, "timeout"),
        ({"timeout": float("inf")}, "timeout"),
        ({"token": b"x"}, "token: .*bytes"),
        ({"token": "a b"}, "token: .*character"),
        ({"token": "a\r\nX-Evil: 1"}, "token: .*character"),
        ({"token": "é"}, "token: .*character"),
    ],
)
def test_an_impossible_option_is_refused(options, message):
    with pytest.raises(ValueError, match=message) as caught:
        HttpDispatch("https://cp.example.com", **options)
    assert "X-Evil" not in str(caught.value)


def test_a_path_in_the_url_comes_before_every_route(legacy, connect):
    legacy.script["submit"] = [status(400)]
    with pytest.raises(DispatchError):
        connect(legacy.url + "/lake/shore/").submit("gpu", b"e", id="a")
    assert legacy.seen[0].path == "/lake/shore/v1/namespaces/default/producer/submit"


@pytest.mark.skipif(not socket.has_ipv6, reason="no IPv6 here")
def test_an_ipv6_address_works(connect):
    try:
        server = RealServer(host="::1")
    except OSError:
        pytest.skip("no IPv6 here")
    with server:
        plane = connect(server)
        assert plane.submit("gpu", b"e", id="a") == "a"
        assert plane.count("gpu") == 1


def everything_of(error):
    """Yield every text that an error and its chain carry, attributes of attributes included."""
    seen = set()
    stack = [error]
    while stack:
        value = stack.pop()
        if id(value) in seen or len(seen) > 2000:
            continue
        seen.add(id(value))
        yield f"{value!r} {value!s}"
        if isinstance(value, BaseException):
            stack += [value.__cause__, value.__context__, *value.args, *vars(value).values()]
            yield "".join(traceback.format_exception(value))


ECHOES = {
    "body": status(400, f"authorization: Bearer {TOKEN}".encode()),
    "json": status(409, b'{"error": {"code": "dispatch", "message": "you sent %s"}}' % TOKEN.encode()),
    "late in a long body": status(500, b"x" * 280 + TOKEN.encode() + b"y" * 100),
    "page": status(200, f"<p>{TOKEN}</p>".encode(), content_type="text/html"),
    "content type": status(200, b"hi", content_type=f"text/{TOKEN}"),
    "redirect": status(302, location=f"https://elsewhere.example/{TOKEN}?t={TOKEN}"),
    "code": status(400, b'{"error": {"code": "%s", "message": ""}}' % TOKEN.encode()),
    "header": status(400, b"no", x_echo=f"Bearer {TOKEN}"),
    "garbage": status(200, b"\xc1" + TOKEN.encode()),
    "field": status(200, b"\x81\xa5state\xae" + TOKEN.encode()),
    "413": status(413, b'{"error": {"message": "%s"}}' % TOKEN.encode()),
    "401": status(401, TOKEN.encode(), www_authenticate=f"Bearer {TOKEN}"),
    "shouted": status(400, TOKEN.upper().encode()),
    "dropped": drop,
    "chunks": stream(f"<p>{TOKEN}".encode()),
}


@pytest.mark.parametrize("echo", ECHOES)
def test_a_token_that_the_server_echoes_is_in_no_error_and_no_log(legacy, connect, caplog, echo):
    caplog.set_level(logging.DEBUG)
    plane = connect(legacy, timeout=0.2)
    for name in ("submit", "await", "stream", "poll", "ack"):
        legacy.script[name] = [ECHOES[echo]] * 20
    errors = []
    for call in (
        lambda: plane.submit("gpu", b"e", id="a"),
        lambda: plane.get("a"),
        lambda: plane.result("a", timeout=0.3),
        lambda: list(plane.journal_read("a", timeout=0.3)),
        lambda: plane.claim("gpu", "w"),
        lambda: plane.count("gpu"),
    ):
        try:
            call()
        except LakeshoreError as exc:
            errors.append(exc)
    assert len(errors) == 6 or echo == "field"  # some calls do not read that field
    assert not [text for error in errors for text in everything_of(error) if TOKEN.lower() in text.lower()]
    assert "httpcore" in caplog.text or echo == "dropped"
    assert TOKEN.lower() not in caplog.text.lower()


def test_the_search_of_an_error_reaches_the_attributes_of_its_cause():
    error = ValueError()
    error.__cause__ = OSError()
    error.__cause__.headers = {"authorization": TOKEN}
    assert [text for text in everything_of(error) if TOKEN in text]


def test_a_token_in_a_job_s_error_is_hidden(legacy, connect):
    legacy.rows["a"] = {"state": "failed", "error": {"type": "E", "message": TOKEN, "traceback": TOKEN}}
    with pytest.raises(InvocationFailed) as caught:
        connect(legacy).result("a")
    assert not [text for text in everything_of(caught.value) if TOKEN in text]


def test_no_repr_and_no_copy_shows_the_token(legacy, connect):
    plane = connect(legacy)
    assert repr(plane) == f"HttpDispatch({legacy.url!r}, namespace='default')"
    shown = [plane]
    for _ in range(3):
        shown += [value for view in shown for value in getattr(view, "__dict__", {}).values()]
    assert not [view for view in shown if TOKEN in repr(view)]
    for copied in (pickle.dumps, copy.copy, copy.deepcopy):
        with pytest.raises(TypeError, match="HttpDispatch"):
            copied(plane)


MALFORMED = [
    "", "cp.example.com", "ftp://x", "http://", "https:///path", "https://x?a=1", "https://x#f", "https://x?",
    "https://x:99999", "https://x:0", "https://[::1", "https://x y", "https://x/\n/", "https://x/a%zz",
    "https://x/../y", "https://x/%2e%2E/y", "https://exämple.com", "https://x/{ns}", None, 7, b"https://x",
]  # fmt: skip


@pytest.mark.parametrize(
    ("url", "message"),
    [
        *((url, "base_url") for url in MALFORMED),
        ("https://bücher.example", "xn--bcher-kva.example"),
        ("https://a..b", "1 to 63"),
        (f"https://{'a' * 64}.example", "1 to 63"),
        (f"https://{'a.' * 130}example", "253"),
        ("127.0.0.1:8080", " http://127.0.0.1:8080"),
        ("cp.example.com/lake", " https://cp.example.com/lake"),
        ('"https://cp.example.com"', " https://cp.example.com"),
    ],
)
def test_a_malformed_address_is_refused_with_the_likely_one(url, message):
    with pytest.raises(DispatchError) as caught:
        HttpDispatch(url)
    assert message in str(caught.value)
    assert isinstance(caught.value, ValueError)


@pytest.mark.parametrize(
    ("token", "text", "shown"),
    [
        ("long-token", "xlong-tokenx", "x***x"),
        ("t", "token=t, Bearer t, 't'", "token=***, Bearer ***, '***'"),
        ("t", "CERTIFICATE_VERIFY_FAILED at the host", "CERTIFICATE_VERIFY_FAILED at the host"),
        ("q7", "you sent q7", "you sent ***"),
        (
            "tok",
            "Send it as Authorization: Bearer TOKEN (token=).",
            "Send it as Authorization: Bearer TOKEN (token=).",
        ),
        (None, "bearer TOKENabc, Bearer token, Bearer TOKEN-1", "bearer ***, Bearer ***, Bearer ***"),
    ],
)
def test_a_token_is_hidden_and_other_words_stay(token, text, shown):
    assert Secret(token).scrub(text) == shown


def test_the_token_of_the_environment_is_sent_to_its_own_server_only(legacy, home, connect, monkeypatch):
    def sent(**options):
        connect(legacy, **{"token": None, **options}).submit("gpu", b"e", id="a")
        return legacy.seen[-1].headers.get("authorization")

    assert sent() is None
    monkeypatch.setenv("LAKESHORE_CLIENT_TOKEN", TOKEN)
    assert sent() == f"Bearer {TOKEN}"
    for url in (legacy.url, f"{legacy.url}/other/", f" {legacy.url.upper()}\n"):
        monkeypatch.setenv("LAKESHORE_URL", url)
        assert sent() == f"Bearer {TOKEN}"
    assert sent(token="given") == "Bearer given"
    assert sent(token="") is None
    elsewhere = (
        "https://cp.example.com",
        legacy.url.replace("http:", "https:"),
        "http://127.0.0.1:1",
        "nonsense",
    )
    for url in (*elsewhere, "http://[::1", "postgresql://u@h/db"):
        monkeypatch.setenv("LAKESHORE_URL", url)
        assert sent() is None
    write_token(home, legacy.url)
    assert sent() == "Bearer stored-token"
    monkeypatch.setenv("LAKESHORE_URL", legacy.url)
    assert sent() == f"Bearer {TOKEN}"


def test_without_a_token_no_authorization_is_sent(legacy, connect):
    for token in (None, "", "  "):
        connect(legacy, token=token).submit("gpu", b"e", id="a")
    connect(legacy, token=f" {TOKEN}\n").submit("gpu", b"e", id="a")
    sent = [request.headers.get("authorization") for request in legacy.seen]
    assert sent == [None, None, None, f"Bearer {TOKEN}"]


def test_loopback_is_reached_without_a_proxy(server, connect, absent_url, monkeypatch):
    for name in ("http_proxy", "https_proxy", "all_proxy"):
        monkeypatch.setenv(name, absent_url)
    assert connect(server).submit("gpu", b"e", id="a") == "a"


def test_another_host_is_reached_through_the_proxy(legacy, connect, monkeypatch):
    monkeypatch.setenv("http_proxy", legacy.url)
    plane = connect("http://cp.example.com", insecure=True)
    legacy.script["submit"] = [lambda request: request.send({"invocation_id": "a"})]
    assert plane.submit("gpu", b"e", id="a") == "a"
    assert legacy.seen[0].target == "http://cp.example.com/v1/namespaces/default/producer/submit"


@pytest.fixture
def authority(tmp_path):
    """A certificate for loopback that no bundle knows, with its key."""
    if shutil.which("openssl") is None:
        pytest.skip("no openssl to make a certificate with")
    pem = tmp_path / "ca.pem"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        + ["-keyout", str(pem), "-out", str(tmp_path / "cert.pem"), "-days", "2", "-subj", "/CN=lakeshore"]
        + ["-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost,DNS:cp.example.com"],
        check=True,
        capture_output=True,
    )
    pem.write_text((tmp_path / "cert.pem").read_text() + pem.read_text())
    return pem


def test_a_private_certificate_authority_is_trusted_through_ssl_cert_file(
    server, connect, authority, monkeypatch
):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority)
    server.http.socket = context.wrap_socket(server.http.socket, server_side=True)
    url = server.url.replace("http://", "https://")
    with pytest.raises(PlaneUnavailable, match="LAKESHORE_CA_FILE"):
        connect(url, token="E").submit("gpu", b"e", id="a")
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.with_name("cert.pem")))
    plane = connect(url)
    assert plane.submit("gpu", b"e", id="a") == "a"
    assert plane.count("gpu") == 1
    monkeypatch.setenv("SSL_CERT_FILE", "/nowhere.pem")
    with pytest.raises(PlaneUnavailable, match="SSL_CERT_FILE"):
        connect(url)


class Tunnel(socketserver.BaseRequestHandler):
    """A proxy that connects everything to one server."""

    def handle(self):
        self.server.lines.append(self.request.recv(65536).partition(b"\r\n")[0])
        with socket.create_connection(self.server.target) as target:
            self.request.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            ends = {self.request: target, target: self.request}
            while data := (end := select.select(list(ends), [], [])[0][0]).recv(65536):
                ends[end].sendall(data)


def test_tls_goes_through_a_proxy(server, connect, authority, monkeypatch):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority)
    server.http.socket = context.wrap_socket(server.http.socket, server_side=True)
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Tunnel) as proxy:
        proxy.lines, proxy.target = [], server.http.server_address
        thread = threading.Thread(target=proxy.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{proxy.server_address[1]}")
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.with_name("cert.pem")))
        try:
            with closing(connect("https://cp.example.com")) as plane:
                assert plane.submit("gpu", b"e" * 3_000_000, id="a") == "a"
                assert plane.envelope("a") == b"e" * 3_000_000
        finally:
            proxy.shutdown()
            thread.join()
    assert proxy.lines == [b"CONNECT cp.example.com:443 HTTP/1.1"]


def write_token(home, url, mode=0o600):
    path = token_file(home, url)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    path.write_text("stored-token\n")
    path.chmod(mode)
    return path


def test_the_default_plane_is_the_one_at_lakeshore_url(legacy, home, monkeypatch):
    monkeypatch.setenv("LAKESHORE_URL", legacy.url + "/")
    monkeypatch.setenv("LAKESHORE_NAMESPACE", "lab")
    write_token(home, legacy.url)
    sent = []
    for token in (None, TOKEN):
        if token:
            monkeypatch.setenv("LAKESHORE_CLIENT_TOKEN", token)
        plane = open_plane(settings.read())
        assert isinstance(plane, HttpDispatch)
        assert plane.namespace == "lab"
        plane.submit("gpu", b"e", id="a")
        plane.close()
        sent.append(legacy.seen[-1].headers["authorization"])
    assert sent == ["Bearer stored-token", f"Bearer {TOKEN}"]


def test_a_replaced_token_file_is_read_again_once_its_token_is_refused(server, tmp_path, monkeypatch):
    valid, serve = "token-1", server.serve

    def check(request):
        accepted = request.headers["authorization"] == f"Bearer {valid}"
        return serve(request) if accepted else request.reply(401)

    monkeypatch.setattr(server, "serve", check)
    (tmp_path / "token").write_text("token-1")
    environment = replace(settings.read(), url=server.url, token="token-1", token_file=tmp_path / "token")
    plane = open_plane(environment)
    plane.submit("gpu", b"x", id="a")
    (tmp_path / "token").write_text(valid := "token-2")
    plane.submit("gpu", b"x", id="b")
    (tmp_path / "token").write_text(valid := "token-3")
    with pytest.raises(WaitTimeout):
        asyncio.run(plane.native_async.result("a", timeout=0))
    assert plane.get("a")["state"] == "queued"
    assert len(server.seen) == 6
    with closing(HttpDispatch(**wire.unpack(wire.pack(plane._connection())))) as of_child:
        (tmp_path / "token").write_text(valid := "token-4")
        assert of_child.get("a") == plane.get("a")
    valid = "token-5"
    with pytest.raises(DispatchError, match=r"\b401\b"), closing(plane):
        plane.get("a")


def test_without_a_url_the_default_plane_is_the_local_file(home):
    plane = open_plane(settings.read())
    assert isinstance(plane, Dispatch)
    plane.close()


def test_a_token_file_is_read_only_where_it_is_private(home):
    url = "https://cp.example.com"
    assert stored_token(home, url) is None
    path = write_token(home, url)
    assert stored_token(home, url + "/") == "stored-token"
    assert stored_token(home, "https://cp.example.com:444") is None
    path.chmod(0o640)
    with pytest.raises(DispatchError, match="chmod 600"):
        stored_token(home, url)
    path.unlink()
    path.symlink_to(home / "elsewhere")
    with pytest.raises(DispatchError, match="cannot be read"):
        stored_token(home, url)
    path.unlink()
    os.mkfifo(path, 0o600)
    with pytest.raises(DispatchError, match="chmod 600"):
        stored_token(home, url)
    path.unlink()
    path.write_bytes(b"\xff" * 10)
    path.chmod(0o600)
    with pytest.raises(DispatchError, match="valid token"):
        stored_token(home, url)


@pytest.mark.parametrize(
    ("entries", "url", "direct"),
    [
        ("*", "https://cp.example", True),
        ("cp.example", "https://cp.example", True),
        ("example", "https://cp.example", True),
        (" x , .example", "https://cp.example", True),
        ("cp.example:8080", "https://cp.example:8080", True),
        ("cp.example:8080", "https://cp.example", False),
        ("cp.examp", "https://cp.example", False),
        ("[::1],fe80::/10,[::1]:80,10.0.0.0/8", "https://cp.example", False),
        ("10.0.0.0/8", "https://10.1.2.3:8443", True),
        ("10.0.0.0/8", "https://11.1.2.3", False),
        ("fd00::/8", "https://[fd00::1]:8443", True),
        ("[fd00::1]", "https://[fd00::1]", True),
        ("fd00::1", "https://[fd00::1]:1", True),
        ("[fd00::1]:80", "https://[fd00::2]:80", False),
        ("", "https://cp.example", False),
    ],
)
def test_no_proxy_takes_names_addresses_and_networks(entries, url, direct, monkeypatch):
    monkeypatch.setenv("all_proxy", "proxy.example:3128")
    monkeypatch.setenv("no_proxy", entries)
    assert proxy_of(url) == (None if direct else "http://proxy.example:3128")
    HttpDispatch(url).close()


def test_the_proxy_of_the_scheme_comes_before_all_proxy(monkeypatch):
    assert proxy_of("https://cp.example") is None
    monkeypatch.setenv("all_proxy", "http://a:1")
    monkeypatch.setenv("https_proxy", "http://s:2")
    assert proxy_of("https://cp.example") == "http://s:2"
    assert proxy_of("http://cp.example") == "http://a:1"
    monkeypatch.setenv("https_proxy", " ")
    assert proxy_of("https://cp.example") is None


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("https_proxy", f"socks4://{TOKEN}@127.0.0.1:1", "HTTPS_PROXY.*NO_PROXY"),
        ("all_proxy", f"http://u:{TOKEN}@[::1", "ALL_PROXY.*NO_PROXY"),
        ("https_proxy", f"socks5://{TOKEN}@127.0.0.1:1", r"pip install 'httpx\[socks\]'"),
    ],
)
def test_an_unusable_proxy_is_named(name, value, message, monkeypatch):
    monkeypatch.setenv(name, value)
    try:
        import socksio  # noqa: F401
    except ModuleNotFoundError:
        pass
    else:
        if value.startswith("socks5"):
            pytest.skip("socks is installed")
    with pytest.raises(PlaneUnavailable, match=message) as caught:
        HttpDispatch("https://cp.example")
    assert not [text for text in everything_of(caught.value) if TOKEN in text]


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        *(("SSL_CERT_FILE", kind) for kind in ("missing", "empty", "folder", "text")),
        *(("REQUESTS_CA_BUNDLE", kind) for kind in ("missing", "empty", "text")),  # this one may be a folder
    ],
)
def test_a_malformed_certificate_file_is_named(kind, name, tmp_path, monkeypatch):
    path = tmp_path / "ca.pem"
    if kind == "folder":
        path.mkdir()
    elif kind != "missing":
        path.write_text("hello" if kind == "text" else "")
    monkeypatch.setenv(name, str(path))
    with pytest.raises(ConfigError, match=f"{name}='.*ca.pem'"):
        certificates()
    with pytest.raises(PlaneUnavailable, match=name):
        HttpDispatch("https://cp.example")


def test_certificate_variables_of_other_tools_work(monkeypatch, tmp_path):
    import certifi

    for name in ("CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE"):  # each over the one before
        monkeypatch.setenv(name, certifi.where())
        assert certificates().cert_store_stats()["x509_ca"] > 0
    monkeypatch.delenv("SSL_CERT_FILE")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tmp_path))
    assert certificates().cert_store_stats()["x509_ca"] == 0


def tls_alert(request):
    """Answer as a TLS server does to plain HTTP."""
    request.handler.wfile.write(b"\x15\x03\x01\x00\x02\x02\x46")
    request.cut()


def test_http_for_https_and_the_reverse_fail_at_once_with_the_fix(legacy, connect):
    with within(60):
        with pytest.raises(PlaneUnavailable, match=" http://"):
            connect(legacy.url.replace("http:", "https:"), timeout=600).submit("gpu", b"e", id="a")
        legacy.script["submit"] = [tls_alert]
        with pytest.raises(PlaneUnavailable, match=" https://"):
            connect(legacy, timeout=600).submit("gpu", b"e", id="a")


@pytest.mark.parametrize(
    ("why", "hint"),
    [
        ("self-signed certificate", "LAKESHORE_CA_FILE"),
        ("unable to get local issuer certificate", "LAKESHORE_CA_FILE"),
        ("CA cert does not include key usage extension", "with that extension"),
        ("certificate has expired", "Renew"),
        ("certificate is not yet valid", "clock"),
        ("Hostname mismatch, certificate is not valid for 'localhost'.", "another host"),
        ("IP address mismatch, certificate is not valid for '127.0.0.1'.", "another host"),
    ],
)
def test_a_certificate_error_names_its_fix(why, hint):
    message = str(ssl.SSLCertVerificationError(1, f"[SSL: CERTIFICATE_VERIFY_FAILED] {why} (_ssl.c:1006)"))
    assert hint in _fix_for(message)
    assert ("LAKESHORE_CA_FILE" in _fix_for(message)) == (hint == "LAKESHORE_CA_FILE")


def test_urls_hold_no_token_and_names_are_escaped(legacy, connect):
    plane = connect(legacy, namespace="a/../../admin?x=1#y")
    plane.submit("gpu", b"x", id="a")
    with pytest.raises(ValueError, match=r"\.\./\.\./v1/secrets"):
        SyncQueue("gpu", dispatch=plane).stream("../../v1/secrets?z=")
    with pytest.raises(TimeoutError):
        list(plane.journal_read("../../v1/secrets?z=", timeout=0.1))
    assert any("secrets" in request.target for request in legacy.seen)
    for request in legacy.seen:
        assert TOKEN not in request.target
        assert "/../" not in request.target
        assert "admin?x" not in request.target
        assert "secrets?z" not in request.target
        assert request.headers["authorization"] == f"Bearer {TOKEN}"
    assert legacy.seen[0].path == "/v1/namespaces/a%2F..%2F..%2Fadmin%3Fx%3D1%23y/producer/submit"


@pytest.mark.parametrize("name", [".", ".."])
def test_a_name_of_dots_is_refused(legacy, connect, name):
    with pytest.raises(ValueError, match=f"{re.escape(repr(name))}.*URL"):
        connect(legacy, namespace=name)
    with pytest.raises(ValueError, match=f"{re.escape(repr(name))}.*URL"):
        connect(legacy).journal_read(name)
    assert not legacy.seen
