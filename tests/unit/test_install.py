"""The command that installs this copy of lakeshore again, by where it came from."""

import json
import shlex
from importlib import metadata
from pathlib import Path

import pytest

from lakeshore.base import install


@pytest.mark.parametrize(
    ("source", "place", "upgrade"),
    [
        (None, "jupyter-lakeshore[server]", "-U jupyter-lakeshore"),
        (
            {"url": "file:///home/ada/lake%20shore", "dir_info": {}},
            "/home/ada/lake shore[server]",
            "'/home/ada/lake shore'",
        ),
        (
            {"url": "https://git.example/lake.git", "vcs_info": {"vcs": "git", "commit_id": "0" * 40}},
            "jupyter-lakeshore[server] @ git+https://git.example/lake.git",
            "-U 'jupyter-lakeshore @ git+https://git.example/lake.git'",
        ),
        (
            {
                "url": "ssh://git@git.example/all",
                "vcs_info": {"vcs": "git", "requested_revision": "v1"},
                "subdirectory": "py",
            },
            "jupyter-lakeshore[server] @ git+ssh://git@git.example/all@v1#subdirectory=py",
            "-U 'jupyter-lakeshore @ git+ssh://git@git.example/all@v1#subdirectory=py'",
        ),
        (
            {"url": "https://files.example/jupyter_lakeshore-0.1.0-py3-none-any.whl", "archive_info": {}},
            "jupyter-lakeshore[server] @ https://files.example/jupyter_lakeshore-0.1.0-py3-none-any.whl",
            "-U 'jupyter-lakeshore @ https://files.example/jupyter_lakeshore-0.1.0-py3-none-any.whl'",
        ),
    ],
)
def test_it_names_where_this_copy_came_from(source, place, upgrade, tmp_path, monkeypatch):
    folder = tmp_path / "jupyter_lakeshore-0.1.0.dist-info"
    folder.mkdir()
    if source is not None:
        (folder / "direct_url.json").write_text(json.dumps(source))
    monkeypatch.setattr(metadata, "distribution", lambda name: metadata.PathDistribution(folder))
    monkeypatch.setattr(install, "__file__", str(tmp_path / "lakeshore" / "base" / "install.py"))
    assert install.install_command("server").endswith(f"pip install {shlex.quote(place)}")
    assert install.install_command(upgrade=True).endswith(f"pip install {upgrade}")


@pytest.mark.skipif(
    not (Path(install.__file__).parents[2] / "pyproject.toml").is_file(), reason="this copy is no checkout"
)
def test_a_checkout_is_installed_as_one():
    checkout = Path(install.__file__).parents[2]
    assert install.install_command("server", "postgres").endswith(
        f"pip install -e {shlex.quote(f'{checkout}[server,postgres]')}"
    )
