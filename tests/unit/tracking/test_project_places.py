"""A project is observed wherever its directory is."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lakeshore.shipping.project import is_project
from lakeshore.tracking import accesses
from lakeshore.tracking.observer import Children

DROPBOX = "Library/CloudStorage/Dropbox"
GOOGLE = "Library/CloudStorage/GoogleDrive-ada@example.org"
ICLOUD = "Library/Mobile Documents/com~apple~CloudDocs"


@pytest.fixture
def user(tmp_path, monkeypatch):
    folder = tmp_path / "ada"
    folder.mkdir()
    with monkeypatch.context() as patch:
        patch.setenv("HOME", str(folder))
        patch.setenv("LAKESHORE_HOME", str(folder / "scratch"))
        accesses._not_the_users.cache_clear()
        yield folder
    accesses._not_the_users.cache_clear()
    accesses._not_the_users()


def observed(*paths):
    """Create and read files, and return those of which the reads are reported."""
    paths = list(map(str, paths))
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    read = set()
    with accesses.watching(lambda access, path: read.add(path)):
        for path in paths:
            Path(path).read_bytes()
    return [path for path in paths if os.path.abspath(path) in read]


@pytest.mark.parametrize(
    "parent",
    [
        DROPBOX,
        ICLOUD,
        "Library/Caches",
        "Library/Application Support/tool",
        ".work",
        ".cache",
        ".config/tool",
        "scratch",
        "site-packages",
        "venv/lib/site-packages/tool",
        "node_modules",
        "ipykernel_1",
    ],
)
def test_a_project_is_observed_but_not_its_environment_or_the_caches(user, monkeypatch, parent):
    project = user / parent / "thesis"
    (project / "notebooks").mkdir(parents=True)
    monkeypatch.chdir(project / "notebooks")
    own = ["prices.txt", "ipykernel_notes.txt", "../data/a.csv", str(project / "b.csv")]
    others = [".venv/lib/site-packages/a.txt", project / "venv/lib/site-packages/a.txt", "__pycache__/a.pyc"]
    others += [user / name / "other/a" for name in (".cache", "Library/Caches", "scratch", "site-packages")]
    assert observed(*own, *others) == own


def test_a_project_is_observed_through_a_link_in_a_cache(user, tmp_path, monkeypatch):
    (tmp_path / "disk/thesis").mkdir(parents=True)
    (user / ".cache").symlink_to(tmp_path / "disk")
    monkeypatch.chdir(user / ".cache/thesis")
    assert observed(user / ".cache/thesis/a", user / ".cache/b") == [str(user / ".cache/thesis/a")]


def test_the_home_directory_as_a_project_does_not_include_its_caches(user, monkeypatch):
    monkeypatch.chdir(user)
    assert observed("a", ".cache/a", "Library/Caches/a", "scratch/a") == ["a"]


def test_data_in_a_cloud_folder_is_observed_from_elsewhere(user):
    paths = [str(user / name / "data.csv") for name in (DROPBOX, GOOGLE, ICLOUD, "Library/Containers/tool")]
    assert observed(*paths) == paths


def test_lakeshores_own_records_are_not_observed(user):
    assert observed("/tmp/lakeshore-attempts-0/a", "/tmp/lakeshore-copies-0123-0/a.use") == []


def test_a_program_reports_the_files_of_a_project_among_packages(tmp_path):
    project = tmp_path / "site-packages/thesis"
    project.mkdir(parents=True)
    children = Children()
    try:
        subprocess.run([sys.executable, "-c", "open('a', 'w').close()"], cwd=project, check=True)
        assert ("write", str(project / "a")) in children.reports()
    finally:
        children.close()


@pytest.mark.parametrize(
    "top",
    [
        DROPBOX,
        "Library/CloudStorage/OneDrive-University/Documents",
        "Library/CloudStorage/Box-Box",
        GOOGLE,
        f"{GOOGLE}/My Drive",
        f"{GOOGLE}/Meine Ablage",
        ICLOUD,
        f"{ICLOUD}/Documents",
        f"{ICLOUD}/Desktop",
        "Dropbox (Personal)",
        "Institute Dropbox",
        "OneDrive - University/Desktop",
        "Google Drive/My Drive",
        "Box",
        "iCloudDrive",
    ],
)
def test_the_top_of_a_cloud_drive_is_no_project(user, tmp_path, top):
    (user / top / "thesis").mkdir(parents=True)
    (tmp_path / "link").symlink_to(user / top)
    assert not is_project(user / top)
    assert not is_project(tmp_path / "link")
    assert is_project(user / top / ("My Drive/thesis" if top == GOOGLE else "thesis"))


def test_a_drive_or_a_home_on_another_disk_is_no_project(user, tmp_path, monkeypatch):
    (tmp_path / "disk").mkdir()
    (user / "Dropbox").symlink_to(tmp_path / "disk")
    (tmp_path / "link").symlink_to(user)
    monkeypatch.setenv("HOME", str(tmp_path / "link"))
    assert not any(map(is_project, [tmp_path / "disk", user, user / "Documents"]))
    assert all(map(is_project, [user / "Dropbox-analysis", user / "thesis/Documents", user / "thesis/Box"]))
