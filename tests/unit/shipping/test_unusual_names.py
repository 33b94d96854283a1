"""Only a control character keeps a string from being a path."""

import sys
from types import SimpleNamespace

import pytest
from support.unusual_names import UNUSUAL

from lakeshore import inventory
from lakeshore.base import file_names
from lakeshore.notebook import origin
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.shipping import kernel_guard
from lakeshore.shipping.configurations import values_in
from lakeshore.shipping.named_paths import path_words
from lakeshore.shipping.written_files import is_returnable
from lakeshore.tracking import accesses
from lakeshore.tracking.places import Places


@pytest.mark.parametrize("name", UNUSUAL, ids=ascii)
def test_an_unusual_name_is_a_path(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    name = name.replace(" ", "_")
    (tmp_path / name).touch()
    places = Places(str(tmp_path))
    places.add([f"wc -l {name}"])
    assert places.files == accesses.named_in([f"wc -l {name}"]) == {str(tmp_path / name)}
    assert list(accesses.redirections_in([f"date > {name}"])) == [(name, False)]
    assert path_words(f"wc -l {name}") == values_in(f'data: "{name}"') == {name}
    assert is_returnable(f"{name}/{name}")
    assert SshAddress.read("ssh://gpubox").within(name).directory == f"~/{name}"
    notebook = f"{name}/{name}.ipynb"
    assert origin.notebook_path(SimpleNamespace(user_ns={"__session__": notebook})) == notebook


@pytest.mark.parametrize("name", ["a\0", "a\nb", "\x1b[2J", "\x9b2J", "\udcff"], ids=ascii)
def test_a_host_cannot_return_a_name_with_a_control_character(name):
    assert not is_returnable(name)


def test_the_guard_has_the_same_rule():
    assert kernel_guard._UNUSABLE == file_names.UNUSABLE


def test_packages_are_found_in_a_directory_with_an_unusual_name(tmp_path, monkeypatch):
    folder = tmp_path / "my\u00a0thesis" / "site-packages"
    (folder / "sample-1.0.dist-info").mkdir(parents=True)
    monkeypatch.setattr(sys, "path", [str(folder)])
    found = inventory.current_inventory()
    assert found.paths == (str(folder),)
    assert inventory.Inventory.from_data(found.to_data()).packages == {"sample": "1.0"}
