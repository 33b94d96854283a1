"""No hidden file is sent unless the user asks for it, and the user is told about one that a job names."""

import importlib
import json
import sys

import pytest

from lakeshore import notebook_job
from lakeshore.shipping.module_sources import loaded_sources
from lakeshore.shipping.shipment import Shipment

SECRETS = [".env", ".env.prod", ".aws/key", ".aws/.inner", "data/.token", "pack/.env", "../.ssh/id"]
LINKS = {"link.txt": ".env", "keys": "../.ssh", "data/key.txt": "../.aws/key", "chain.txt": "link.txt"}


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / ".projects" / "one"  # only what is hidden within the project counts
    for name in (*SECRETS, "data/a.csv", "pack/__init__.py", ".git/config"):
        path = (folder / name).resolve()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("SECRET" if name in SECRETS else "")
    for name, target in LINKS.items():
        (folder / name).symlink_to(target)
    return folder


def sent_and_left(folder, source):
    manifest = Shipment(folder, [], [source], kind="function").manifest
    return sorted(manifest.files), sorted(manifest.left)


@pytest.mark.parametrize(
    ("source", "sent", "left"),
    [
        ("open('.env'), open('./.aws/key'), open('../.ssh/id')", [], ["../.ssh/id", ".aws/key", ".env"]),
        ("Path('.aws') / 'key'", [], [".aws/key"]),
        ("glob('.env*'), glob('.aws/*')", [], [".aws/key", ".env", ".env.prod"]),
        ("'.env{}'.format(stage)", [], [".env", ".env.prod"]),
        ("system('cat .env')", [], [".env"]),
        ("open('link.txt'), open('chain.txt')", [], ["chain.txt", "link.txt"]),
        ("open('keys/id')", [], ["keys/id"]),
        ("glob('k*/*')", [], ["keys/id"]),
        ("listdir('data')", ["data/a.csv"], ["data/key.txt"]),
        ("glob('**/*.txt')", [], ["chain.txt", "data/key.txt", "link.txt"]),
        ("skip = ['.git', '.missing']", [], []),
    ],
)
def test_hidden_files_stay_and_are_named(folder, source, sent, left):
    assert sent_and_left(folder, source) == (sent, left)


@pytest.mark.parametrize(
    ("included", "source", "sent"),
    [
        ("# a comment\n./.env\n", "'.env', '.env.prod'", [".env"]),
        (".env*", "'.env', '.env.prod'", [".env", ".env.prod"]),
        (".aws/", "'.aws'", [".aws/.inner", ".aws/key"]),
        (".aws/\n!.aws/.in*", "'.aws'", [".aws/key"]),
        ("data/", "'data'", ["data/a.csv"]),
        ("data/*\n*.txt", "'data', 'link.txt'", ["data/a.csv"]),
        (".aws/key", "'data'", ["data/a.csv", "data/key.txt"]),
        (".aws/key", "Path('.aws') / 'key'", [".aws/key"]),
        ("keys", "'keys/id'", ["keys/id"]),
        ("data/.token", "'data'", ["data/.token", "data/a.csv"]),
        ("*\n.\n/", "'.env', 'data/.token'", []),
        (".env", "'data/a.csv'", ["data/a.csv"]),
    ],
)
def test_the_user_can_ask_for_hidden_files(folder, included, source, sent):
    (folder / ".lakeshoreinclude").write_text(included)
    assert sent_and_left(folder, f"use({source})")[0] == sent


def test_a_notebook_on_a_control_plane_carries_no_hidden_file(folder):
    source = "%load_ext dotenv\nimport pack\nload_dotenv('.env')\n!cat link.txt\nlistdir('data')"
    cells = [{"cell_type": "code", "source": source}]
    (folder / "train.ipynb").write_text(json.dumps({"nbformat": 4, "cells": cells}))
    notebook = notebook_job(folder / "train.ipynb").fn
    with pytest.warns(UserWarning, match=r"\.aws/key, \.env, data/key.txt and .*\.lakeshoreinclude"):
        files = notebook.with_files({"key": ".aws/key"}).files
    assert files == {"data/a.csv": b"", "pack/__init__.py": b""}


def test_a_loaded_module_in_a_hidden_directory_is_sent_only_with_a_cell_that_uses_it(folder, monkeypatch):
    (folder / ".aws/my_keys.py").write_text("class Key: ...")
    monkeypatch.syspath_prepend(folder / ".aws")
    key = importlib.import_module("my_keys").Key()
    try:
        for values, source, is_sent in (([], "1", False), ([], "import my_keys", True), ([key], "", True)):
            assert ("my_keys" in Shipment(folder, values, [source]).manifest.modules) is is_sent
            assert ("my_keys" in loaded_sources(folder, values, [source])) is is_sent
    finally:
        del sys.modules["my_keys"]
