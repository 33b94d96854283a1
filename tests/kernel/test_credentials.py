"""Keys that a kernel reads from their files again, instead of storing them."""

import json
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from support.stored_texts import CONTROL, SET_CONTROL, assert_not_stored

KEYS = [f"sk-{n}{os.urandom(16).hex()}" for n in range(4)]
CLIENTS = """
import httpx, json, os
from dotenv import dotenv_values, load_dotenv
from openai import OpenAI
load_dotenv()
client, settings = OpenAI(), dotenv_values()
os.environ['LAB_KEY'] = open('lab.txt').read()
text = open('key.txt').read()
headers = {'Authorization': 'Bearer ' + text.strip()}
config = json.load(open('config.json'))
other = OpenAI(**config)
"""
ASKING = """
first = os.getpid()
for n in range(3):
    if n == 2 and os.getpid() == first: os.kill(first, 9)
    client.models.list()
    httpx.get(str(client.base_url), headers={'Authorization': 'Bearer ' + os.environ['LAB_KEY']})
    httpx.get(str(client.base_url), headers=headers)
    other.models.list()
"""


class Models(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.keys.append(self.headers["Authorization"].removeprefix("Bearer "))
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(b'{"data": []}')


@pytest.fixture
def server():
    with HTTPServer(("127.0.0.1", 0), Models) as server:
        server.keys = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def losses_in(seen):
    lines = seen.text.splitlines()
    return {line.strip().partition(": ")[0] for line in lines if line.startswith("  ")}


def test_keys_come_back_from_their_files_or_are_named(notebook, folder, home, server, monkeypatch):
    pytest.importorskip("openai")
    pytest.importorskip("dotenv")
    url = f"http://127.0.0.1:{server.server_port}"
    monkeypatch.setenv("OPENAI_BASE_URL", url)
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    (folder / ".env").write_text(f'OPENAI_API_KEY="{KEYS[0]}"\n')
    (folder / "lab.txt").write_text(KEYS[1])
    (folder / "key.txt").write_text(f"{KEYS[2]}\n")
    (folder / "config.json").write_text(json.dumps({"api_key": KEYS[3]}))
    nb = notebook()
    nb.ok(SET_CONTROL, CLIENTS, ASKING)
    assert server.keys == KEYS * 3
    nb.kill()
    assert losses_in(nb.run("1")) == set()

    process = nb.process()
    nb.wait_until_saved()
    (folder / ".env").write_text(f"# Moved\nDEBUG=1\nOPENAI_API_KEY={KEYS[0]}\n")
    (folder / "lab.txt").unlink()
    (folder / "key.txt").write_text(KEYS[2][::-1])
    process.kill()
    process.wait(60)
    assert losses_in(nb.run("client.models.list()")) == {"os.environ['LAB_KEY']", "text", "headers"}
    assert server.keys[12:] == KEYS[:1]
    assert_not_stored(home, *KEYS, control=CONTROL)


@pytest.mark.long
def test_what_an_import_sets_is_no_credential(notebook):
    pytest.importorskip("polars")
    nb = notebook()
    nb.ok("import polars")
    for _ in range(2):
        nb.kill()
        assert losses_in(nb.run("1")) == set()
