"""lakeshore on a real JupyterHub, set up as docs/jupyterhub.md says."""

import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.chromium import chromium
from support.guide import guide_page
from support.waiting import wait_until

pytest.importorskip("websocket")
from tests.platforms.hub.real_hub import SECONDS, has_namespaces, has_sshfs

network = pytest.mark.skipif(not (has_sshfs() and has_namespaces()), reason="needs sshfs and namespaces")
GUIDE = guide_page("jupyterhub.md")
CHECK = re.findall(r"^```i?python\n(.*?)\n```", GUIDE, re.MULTILINE | re.DOTALL)
(SETTING,) = re.findall(r"^c\.Spawner\..*", GUIDE, re.MULTILINE)
HOST = "__import__('socket').gethostname()"
WAITING = "%%lakeshore submit gpu\ndef f():\n    return 1\n\ninv = f()"
LOOP = """%%lakeshore run
for n in range(6):
    if n == 3 and socket.gethostname() == first_host:
        open("reached", "w").close()
        time.sleep(600)
    with open("rows.txt", "a") as file:
        file.write(str(n))"""


def wait_until_saved(page):
    def is_saved():
        time.sleep(0.2)
        text = page.ok("%lakeshore kernel list").text
        return re.search(r"idle .*(ago|now)", text) and "behind" not in text

    wait_until(is_saved, SECONDS)


def add_kernel_for_all(shared):
    """Run the guide's commands, with another directory than /usr/local/share/jupyter."""
    (commands,) = re.findall(r"^JUPYTER_DATA_DIR=.*?\n(?=```)", GUIDE, re.MULTILINE | re.DOTALL)
    commands = commands.replace("/usr/local/share/jupyter", shlex.quote(str(shared)))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(["sh", "-ec", commands], env=os.environ | {"PATH": path}, check=True)
    assert all(each.stat().st_mode & 0o004 for each in shared.rglob("*"))


def test_a_job_and_a_durable_kernel_outlast_their_server(hub):
    hub = hub(config=SETTING)
    add_kernel_for_all(hub.root / "shared")
    plain = hub.open("jobs.ipynb")
    durable = hub.open(kernel="lakeshore")
    assert plain.ok(*CHECK).value == "42"
    id = plain.ok("str(inv)").value
    first_host = durable.ok("scores = [0.5, 0.97]", HOST).value

    durable.ok(
        "import http.server as web, threading\n"
        "site = web.HTTPServer(('127.0.0.1', 0), web.SimpleHTTPRequestHandler)\n"
        "threading.Thread(target=site.serve_forever, daemon=True).start()"
    )
    port = durable.ok("site.server_port").value
    shown = durable.ok(f"%lakeshore kernel forward {port}")
    (link,) = re.findall(r'href="(.*?)"', "".join(str(each["content"]) for each in shown.messages))
    assert link == f"/user/ada/proxy/{port}/" and "missing" not in shown.text
    assert "train.ipynb" in hub.client.get(link).text
    durable.ok("site.shutdown(); site.server_close(); del site")
    wait_until_saved(durable)

    hub.stop()
    durable = hub.open(kernel="lakeshore")
    assert durable.ok("scores").value == "[0.5, 0.97]"
    assert durable.ok(HOST).value != first_host or not has_namespaces()
    assert durable.ok("from lakeshore import SyncQueue", f"SyncQueue('cpu').result({id})").value == "42"


@pytest.mark.long
@pytest.mark.skipif(not has_namespaces(), reason="needs namespaces")
@pytest.mark.parametrize("is_network", [False, pytest.param(True, marks=network)])
def test_a_run_cell_resumes_in_the_next_server(hub, is_network):
    hub = hub(config=SETTING, is_network=is_network)
    page = hub.open()
    first = "%load_ext lakeshore\n%env LAKESHORE_SNAPSHOT_EVERY=0\nimport socket, time"
    first += f"\nfirst_host = {page.ok(HOST).value}"
    page.ok(first)
    page.send(LOOP)
    wait_until((hub.files / "reached").exists, SECONDS)
    hub.stop()
    hub.open().ok(first, LOOP)
    assert (hub.files / "rows.txt").read_text() == "012345"


@pytest.mark.long
@network
@pytest.mark.parametrize("config", ["", SETTING], ids=["default", "allowed"])
def test_a_durable_kernel_on_a_network_home_outlasts_its_server(hub, config):
    hub = hub(config=config, is_network=True)
    page = hub.open(kernel="lakeshore")
    page.ok("scores = [0.5, 0.97]")
    wait_until_saved(page)
    hub.stop()
    assert hub.open(kernel="lakeshore").ok("scores").value == "[0.5, 0.97]"


@pytest.mark.long
@network
@pytest.mark.parametrize("kernel", ["python3", "lakeshore"])
def test_a_network_home_needs_one_setting_and_refuses_a_second_server(hub, kernel):
    hub = hub(is_network=True)
    page = hub.open(kernel=kernel)
    refusal = page.run(CHECK[0]).text
    (setting,) = re.findall(r"`(%env .*?)`", refusal)
    assert page.ok(setting, *CHECK).value == "42"
    assert page.ok("%%lakeshore run\nmodel = 6 * 7", "model").value == "42"
    id = page.ok("str(inv)").value

    reading = setting, "from lakeshore import SyncQueue", f"SyncQueue('cpu').result({id})"
    second = hub.open("other.ipynb", server="second")
    second.ok(*reading[:2])
    assert "in use on another machine" in second.run(reading[2]).text
    hub.stop()
    assert hub.open("other.ipynb").ok(*reading).value == "42"


@pytest.mark.long
@pytest.mark.parametrize("kernel", ["python3", "lakeshore"])
def test_the_culler_spares_a_running_job_but_not_a_waiting_one(hub, kernel):
    hub = hub(cull_seconds=20)
    page = hub.open(kernel=kernel)
    work = "import time\ndef f():\n    time.sleep(80)\n    open(path, 'w').close()\n\ninv = f()"
    page.ok(CHECK[0], f"path = {str(hub.files / 'done')!r}", f"%%lakeshore submit cpu\n{work}", WAITING)
    page.ok("%lakeshore")
    page.close()
    wait_until(lambda: not hub.is_running(), 300)
    assert (hub.files / "done").exists()


@pytest.mark.long
def test_the_toolbar_describes_the_hub(hub):
    from playwright.sync_api import expect, sync_playwright

    from tests.browser.conftest import CHROMIUM_ARGS

    hub = hub()
    page = hub.open(kernel="lakeshore")
    page.ok("import socket, time")
    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=chromium(), args=CHROMIUM_ARGS)
        tab = browser.new_page(viewport={"width": 1400, "height": 900})
        tab.goto(f"{hub.url}/user/ada/lab/tree/train.ipynb")
        tab.fill("[name=username]", "ada")
        tab.fill("[name=password]", hub.token)
        tab.press("[name=password]", "Enter")
        item = tab.locator(".lakeshore-state")
        page.send("while not __import__('os').path.exists('go'): time.sleep(0.1)")
        expect(item).to_have_text(re.compile("your hub server · .*safe to close"), timeout=SECONDS * 1000)
        assert "If the hub stops your server" in item.get_attribute("title")
        (hub.files / "go").touch()
        page.ok("listener = socket.socket()")
        expect(item).to_contain_text("without listener · not all saved", timeout=SECONDS * 1000)
        browser.close()
