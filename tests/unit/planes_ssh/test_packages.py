"""What a host gets of this environment, for laptops and hosts that the tests have no machine for."""

import json
import sys
from importlib import metadata

import pytest

from lakeshore import NotSupported
from lakeshore.planes.ssh import packages
from lakeshore.planes.ssh.packages import Environment

LINUX = {"sys_platform": "linux", "platform_system": "Linux", "platform_machine": "x86_64"}
OTHER = {"sys_platform": "other", "platform_system": "Other", "platform_machine": "x86_64"}


@pytest.fixture
def add(tmp_path, monkeypatch):
    """Start with an environment that only has lakeshore, and return a function that installs a package."""
    site = tmp_path / "site-packages"
    site.mkdir()
    monkeypatch.setattr(packages, "package_folders", lambda: [str(site)])

    def add(name, version, *requires, files=(), source=None, installer="pip"):
        info = site / f"{name.replace('-', '_')}-{version}.dist-info"
        info.mkdir()
        lines = [f"Name: {name}", f"Version: {version}", *(f"Requires-Dist: {each}" for each in requires)]
        (info / "METADATA").write_text("\n".join(lines))
        (info / "INSTALLER").write_text(installer)
        (info / "RECORD").write_text("".join(f"{file},,\n" for file in files))
        for file, text in dict(files).items():
            (site / file).write_text(text)
        if source:
            (info / "direct_url.json").write_text(json.dumps({"url": "file:///somewhere", **source}))

    add("jupyter-lakeshore", "0.1.0", *metadata.requires("jupyter-lakeshore"))
    return add


def test_a_package_for_this_system_only_is_left_out(add):
    add(
        "kernel",
        "1.0",
        f"nap; sys_platform == '{sys.platform}'",
        "plots; extra == 'plots'",
        "not a requirement",
    )
    add("nap", "2.0")
    add("Plots", "3.0")
    assert Environment().pins(OTHER) == {"kernel": "1.0", "plots": "3.0"}
    assert "nap" in Environment().pins({})


def test_the_host_chooses_its_own_build_of_pytorch_and_its_libraries(add):
    add("torch", "2.9.0+cu118", "nvidia-cublas-cu11==11.1", "triton==3.0", "sympy")
    for name in ("nvidia-cublas-cu11", "triton", "sympy"):
        add(name, "1.0")
    add("nvidia-ml-py", "13.0")
    assert Environment().pins(LINUX) == {"nvidia-ml-py": "13.0", "sympy": "1.0", "torch": "2.9.0"}


def test_a_version_that_the_agent_cannot_use_is_not_pinned(add):
    add("starlette", "0.1")
    add("jinja2", "3.1.4")
    environment = Environment()
    assert environment.pins(LINUX) == {"jinja2": "3.1.4"}
    names = {each.name for each in environment.own_requirements()}
    assert {"starlette", "apsw"} <= names and not names & {"uv", "pytest", "psycopg"}


def test_a_package_from_git_is_sent_and_never_taken_from_an_index(add):
    add("forked", "1.0", files={"forked.py": ""}, source={"vcs_info": {"vcs": "git"}})
    add("built", "1.0", source={"dir_info": {}}, installer="conda")
    environment = Environment()
    assert environment.pins(LINUX) == {"built": "1.0"}
    (sent,) = environment.sent()
    assert set(sent.files()[0]) == {"forked.py", "forked-1.0.dist-info/METADATA"}


def test_an_editable_project_is_sent_without_its_data_and_edits_are_noticed(add, tmp_path, monkeypatch):
    project = tmp_path / "project"
    for name in ("pyproject.toml", "mine/__init__.py", "mine/.env", "mine/big.bin", "data/x.csv", "tool.py"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text("")
    with (project / "mine" / "big.bin").open("wb") as file:
        file.truncate(packages.LARGEST_BYTES + 1)
    (project / "mine" / "settings.txt").symlink_to(".env")
    add("mine", "1.0", files={"mine.pth": str(project)}, source={"dir_info": {"editable": True}})
    before = Environment()
    assert before.packages["mine"].hidden_links() == ["mine/settings.txt"]
    files, large = before.packages["mine"].files()
    assert set(files) == {"mine/__init__.py", "tool.py", "mine-1.0.dist-info/METADATA"}
    assert large == [project / "mine" / "big.bin"] and before.is_current

    digests = before.digest(None), before.packages_digest(None)
    (project / "mine" / "__init__.py").write_text("edited = True")
    after = Environment()
    assert not before.is_current
    assert after.digest(None) != digests[0] and after.packages_digest(None) == digests[1]


def test_lakeshore_must_be_installed(monkeypatch):
    monkeypatch.setattr(packages, "package_folders", list)
    with pytest.raises(NotSupported, match="pip install"):
        Environment()
