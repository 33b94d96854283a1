"""What a host gets of this environment, for laptops and hosts that the tests have no machine for."""

import json
import os
import sys
import zipfile
from importlib import metadata

import pytest

from lakeshore import NotSupported
from lakeshore.planes.ssh import packages
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.planes.ssh.command import Ssh
from lakeshore.planes.ssh.host import Host
from lakeshore.planes.ssh.install import install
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
    (project / ".lakeshoreinclude").write_text("!*.bin")
    with monkeypatch.context() as patch:
        patch.chdir(project)
        assert before.packages["mine"].files() == (files, [])

    digests = before.digest(None), before.packages_digest(None)
    (project / "mine" / "__init__.py").write_text("edited = True")
    after = Environment()
    assert not before.is_current
    assert after.digest(None) != digests[0] and after.packages_digest(None) == digests[1]


def test_lakeshore_must_be_installed(monkeypatch):
    monkeypatch.setattr(packages, "package_folders", list)
    with pytest.raises(NotSupported, match="pip install"):
        Environment()


def publish(index, name, version, *requires):
    """Add an empty wheel to a package index that is a directory."""
    stem = f"{name.replace('-', '_')}-{version}"
    (index / name).mkdir(parents=True, exist_ok=True)
    lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", "Provides-Extra: with-cuda"]
    lines += [f"Requires-Dist: {each}" for each in requires]
    with zipfile.ZipFile(index / name / f"{stem}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{stem}.dist-info/METADATA", "\n".join(lines))
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{stem}.dist-info/RECORD", "")
    links = (f'<a href="{path.name}">{path.name}</a>' for path in (index / name).glob("*.whl"))
    (index / name / "index.html").write_text("".join(links))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="JAX has CUDA plugins only for Linux")
def test_a_host_gets_the_nearest_versions_of_conda_packages_and_a_plugin_for_jax(add, tmp_path, monkeypatch):
    index = tmp_path / "index"
    (tmp_path / "nvidia-smi").write_text('#!/bin/sh\n[ "$1" = -L ] && echo "GPU 0: Test" || echo 550.54\n')
    (tmp_path / "nvidia-smi").chmod(0o755)
    for name in [name for name in os.environ if name.startswith("UV_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("UV_DEFAULT_INDEX", index.as_uri())
    monkeypatch.setenv("UV_NO_CONFIG", "1")
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS", "never")
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / "host"))
    monkeypatch.setenv("PATH", f"{tmp_path}:{sys.base_prefix}/bin:{os.environ['PATH']}")
    monkeypatch.setattr(Environment, "own_requirements", lambda self: [])
    conda = {
        "opencv-python": ("4.13.0", ["4.12.0.88", "4.13.0.92", "4.14.0.1"]),
        "older": ("2.5.1", ["1.9", "2.3", "2.4", "2.9", "3.0"]),
        "distant": ("2.0", ["3.0"]),
    }
    for name, (version, published) in conda.items():
        add(name, version, files={f"{name}.so": ""}, installer="conda")
        for each in published:
            publish(index, name, each)
    add("pure", "1.0", files={"pure.py": ""}, installer="conda")
    publish(index, "pure", "1.0.1")
    for name, requires in {"jaxlib": [], "needs-cuda": ["nvidia-cudnn-cu13"]}.items():
        add(name, "0.9.0")
        publish(index, name, "0.9.0", *requires)
    for cuda in (12, 13):
        publish(index, f"nvidia-cudnn-cu{cuda}", "9.0")
        publish(index, f"jax-cuda{cuda}-plugin", "0.9.0", f"nvidia-cudnn-cu{cuda}; extra == 'with-cuda'")

    install(Host(Ssh(SshAddress.read("localhost"))), Environment(), None, lambda line: None)
    agent = tmp_path / "host" / "agent"
    assert {path.stem for path in agent.glob("packages/*/site-packages/*.dist-info")} == {
        "opencv_python-4.13.0.92",
        "older-2.4",
        "jaxlib-0.9.0",
        "needs_cuda-0.9.0",
        "nvidia_cudnn_cu13-9.0",
        "jax_cuda13_plugin-0.9.0",
    }
    assert list(agent.glob("environments/*/lib/*/site-packages/pure.py"))
    notes = next(agent.glob("environments/*/notes.json")).read_text()
    assert "4.13.0.92" in notes and "distant 2.0 was not copied" in notes
