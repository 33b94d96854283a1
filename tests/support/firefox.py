"""Drive a headless Firefox through geckodriver. Playwright works only with its own patched build."""

import contextlib
import os
import shutil
import socket
import subprocess

import httpx
import pytest

from support.waiting import wait_until

ELEMENT = "element-6066-11e4-a52e-4f735466cecf"
"""The key of an element's reference in the WebDriver protocol."""
FIND = """([selector, text]) => [...document.querySelectorAll(selector)]
    .find(each => each.checkVisibility() && (each.innerText ?? '').includes(text))"""
QUIET = {
    "app.normandy.enabled": False,
    "app.update.disabledForTesting": True,
    "browser.region.network.url": "",
    "browser.safebrowsing.provider.mozilla.updateURL": "",
    "datareporting.healthreport.uploadEnabled": False,
    "dom.push.connection.enabled": False,
    "extensions.systemAddon.update.enabled": False,
    "media.gmp-manager.updateEnabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.disabled": True,
    "network.proxy.allow_bypass": False,
    "network.proxy.failover_direct": False,
    "network.trr.mode": 5,
    "services.settings.server": "data:,#remote-settings-dummy/v1",
}
"""Preferences that turn off background connections, in addition to those that geckodriver sets."""


def program(variable, *names):
    """Return the path in an environment variable, or else a program on the PATH. Otherwise skip the test."""
    path = os.environ.get(variable) or next(filter(None, map(shutil.which, names)), None)
    if path is None:
        pytest.skip(f"no {names[0]}: install it, or set {variable} to its path")
    return path


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@contextlib.contextmanager
def serving(command, url, log, **options):
    """Run a server, and enter the block once it answers at `url`."""

    def answers():
        assert server.poll() is None, log.read_text()
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(url, trust_env=False).is_success

    with log.open("wb") as out:
        server = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, **options)
    with server:
        try:
            wait_until(answers, 120)
            yield
        finally:
            server.terminate()


class Firefox:
    """One window of the browser."""

    def __init__(self, client, session):
        self._client = client
        self._session = session

    def _post(self, path, **body):
        response = self._client.post(f"/session/{self._session}/{path}", json=body)
        assert response.is_success, response.text
        return response.json()["value"]

    def open(self, url):
        self._post("url", url=url)

    def evaluate(self, function, argument=None):
        """Call a JavaScript function in the page, as Playwright's method does."""
        return self._post("execute/sync", script=f"return ({function})(arguments[0])", args=[argument])

    def wait_for(self, function, argument=None):
        """Return the first true value of a JavaScript function. A failure shows the text of the page."""
        try:
            return wait_until(lambda: self.evaluate(function, argument), 180)
        except AssertionError as error:
            error.add_note(self.evaluate("() => document.body.innerText"))
            raise

    def find(self, selector, text=""):
        """Wait for a visible element that contains a text. A panel may replace it at any moment."""
        self.wait_for(f"found => Boolean(({FIND})(found))", [selector, text])

    def click(self, selector, text):
        element = self.wait_for(FIND, [selector, text])
        self._post(f"element/{element[ELEMENT]}/click")


@contextlib.contextmanager
def firefox(folder, absent_port):
    """Start Firefox with a new profile. Its proxy does not exist, so pages can reach only this machine."""
    browser, driver = program("FIREFOX", "firefox", "firefox-esr"), program("GECKODRIVER", "geckodriver")
    port = free_port()
    url, proxy = f"http://127.0.0.1:{port}", f"127.0.0.1:{absent_port}"
    command = [driver, f"--port={port}", "--websocket-port=0", f"--profile-root={folder}"]
    # The last variable lets `services.settings.server` take effect.
    env = os.environ | {"HOME": str(folder), "MOZ_REMOTE_SETTINGS_DEVTOOLS": "1"}
    options = {"binary": browser, "args": ["-headless", "--width=1100", "--height=900"], "prefs": QUIET}
    capabilities = {
        "moz:firefoxOptions": options,
        "proxy": {"proxyType": "manual", "httpProxy": proxy, "sslProxy": proxy},
        "timeouts": {"script": 240_000},
    }
    with (
        serving(command, f"{url}/status", folder / "geckodriver.log", env=env),
        httpx.Client(base_url=url, timeout=300, trust_env=False) as client,
    ):
        response = client.post("/session", json={"capabilities": {"alwaysMatch": capabilities}})
        assert response.is_success, response.text
        session = response.json()["value"]["sessionId"]
        try:
            yield Firefox(client, session)
        finally:
            client.delete(f"/session/{session}")
