"""Which files a record has, and how long it is kept."""

import os
import subprocess
import time
from pathlib import Path

import pytest

from lakeshore import Dispatch, SyncQueue, settings
from lakeshore.errors import LakeshoreError
from lakeshore.operations import records, space
from lakeshore.operations.records import Recording, Usage


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / "project/state"))
    monkeypatch.setenv("HOME", str(tmp_path))
    write(tmp_path / "project", "pyproject.toml", "notebooks/helper.py")
    monkeypatch.chdir(tmp_path / "project/notebooks")
    return tmp_path / "project"


@pytest.fixture
def plane():
    with Dispatch(":memory:") as plane:
        yield plane


def write(folder, *names, text=None):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name if text is None else text)


def take(plane, *texts):
    """Record the project for a job that has finished, and return its id and its record."""
    id = SyncQueue("q", dispatch=plane).submit(1)
    plane.cancel(id)
    with Recording(plane) as recording:
        record = recording.take(id, Usage(texts=texts))
    time.sleep(0.02)  # a tick of the file system's clock
    return id, record


def contents(record):
    manifest = records.manifest_of(record)
    return manifest and {
        Path(os.path.relpath(path, manifest["root"])).as_posix(): records.content_of(digest)
        for path, (digest, *_) in manifest["files"].items()
    }


def test_sources_and_configurations_are_recorded_from_the_top(project, plane):
    kept = ["configs/a/b.yaml", "run.sh", "src/auth.py", "vocab.json"]
    left = ["a.csv", "a.log", ".git/a.json", "env/pyvenv.cfg", "env/a.py", "secrets/a.yaml", "hf_token.txt"]
    write(project, *kept, *left, "state/a.json", "../above.yaml")
    write(project, "large.json", text="0" * 300_000)
    _, record = take(plane)
    assert contents(record) == {
        name: name.encode() for name in [*kept, "pyproject.toml", "notebooks/helper.py"]
    }
    assert os.name == "nt" or Path(record["file"]).parent.stat().st_mode & 0o777 == 0o700


def test_the_home_directory_is_no_top(project, plane):
    (project / "pyproject.toml").rename(project.parent / "pyproject.toml")
    assert list(contents(take(plane)[1])) == ["helper.py"]


def test_named_files_are_recorded_wherever_they_are(project, plane):
    write(project.parent, "far/a.yaml", "far/b.yaml", "far/c.yaml", "far/passwords.yaml", "beside/d.yaml")
    texts = [str(project.parent / "far/a.yaml"), "python x.py --config=~/far/b.yaml", "~/far/passwords.yaml"]
    outside = {name for name in contents(take(plane, *texts, "../../beside/")[1]) if name.startswith("..")}
    assert outside == {"../far/a.yaml", "../far/b.yaml", "../beside/d.yaml"}


def test_data_does_not_crowd_out_sources(project, plane, monkeypatch):
    monkeypatch.setattr(records, "MOST_ENTRIES", 500)
    sources = [f"src/a/b/c/{n}/{m}.py" for n in range(10) for m in range(10)]
    write(project, *sources, *(f"data{n}/{m}.txt" for n in range(8) for m in range(20)))
    recorded = contents(take(plane)[1])
    assert set(sources) <= recorded.keys() and len(recorded) < 160


def test_an_edit_is_seen_even_with_the_same_size_and_time(project, plane):
    file = project / "notebooks/helper.py"
    found = []
    for text in ("a", "a", "b"):
        file.write_text(text)
        os.utime(file, (1000, 1000))
        found.append(take(plane)[1])
    assert found[0]["file"] == found[1]["file"]
    assert [contents(each)["notebooks/helper.py"] for each in found] == [b"a", b"a", b"b"]
    assert len(list((settings.home() / "records/files").iterdir())) == 3


def test_the_commit_is_recorded(project, plane):
    git = ["git", "-C", project, "-c", "user.name=a", "-c", "user.email=a@example.com"]
    for words in ("init -q", "add pyproject.toml", "commit -qm first"):
        subprocess.run([*git, *words.split()], check=True)
    commit = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
    record = take(plane)[1]
    assert record["commit"] == commit and "is_dirty" not in record
    write(project, "pyproject.toml", text="edited")
    assert take(plane)[1]["is_dirty"]


def test_a_record_is_freed_with_the_last_job_of_any_plane(project, plane, tmp_path):
    with Dispatch(tmp_path / "other.db") as other:
        (first, old), _ = take(plane), take(other)
        write(project, "pyproject.toml", text="edited")
        _, new = take(plane)
        space.delete_all(plane, first, dry_run=False)
        assert contents(old)["pyproject.toml"] == b"pyproject.toml"
        space.prune(other, 0)
    assert contents(old) is None and None not in contents(new).values()
    space.prune(plane, 0)
    assert not [each for each in (settings.home() / "records").rglob("*") if each.is_file()]


def test_a_submission_that_is_under_way_keeps_its_record(project, plane):
    take(plane)
    with Recording(plane) as recording:
        record = recording.take("unstored", Usage())
        space.prune(plane, 0)
        assert contents(record)["pyproject.toml"] == b"pyproject.toml"


def test_a_record_that_cannot_be_stored_refuses_the_submission(project, plane):
    write(project, "state/records")
    with pytest.raises(LakeshoreError, match="nothing was submitted.*LAKESHORE_HOME"):
        take(plane)
