"""What a job on a host gets of the files that it does not name, and what happens if it lacks one."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest

from lakeshore.errors import TransportError
from lakeshore.shipping import project
from lakeshore.shipping.moved_paths import Move
from lakeshore.shipping.project import Wanted
from lakeshore.shipping.shipment import Shipment
from lakeshore.shipping.workspace import HostedJob, workspace
from lakeshore.wire.content import Split


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "laptop/project").mkdir(parents=True)
    return tmp_path / "laptop/project"


@pytest.fixture
def host(tmp_path, monkeypatch):
    (tmp_path / "host").mkdir()
    monkeypatch.chdir(tmp_path / "host")
    return tmp_path / "host"


@pytest.fixture
def job(folder, host, tmp_path, monkeypatch):
    """Return a context in which this thread is a job on the host. It yields the job's notes and reports."""
    monkeypatch.setenv("PYTHONPATH", "")

    @contextlib.contextmanager
    def job(source="", *, is_users=False, said=None, **options):
        said = [] if said is None else said
        split = Split(lambda: True)
        files = Shipment(folder, [], [source], **{"kind": "notebook", **options}).option(split)
        hosted = HostedJob(
            options={"files": files, "is_call": options.get("kind") == "function"},
            submitted_from=str(folder),
            is_in_users_folder=is_users,
            root=tmp_path,
            notebook_folders=host,
            mount=None,
            open_content=lambda name: b"".join(split.parts[name].source),
            note=said.append,
            report=said.append,
            store=lambda path, key: True,
            is_forked=lambda: False,
            remember=said.append,
            remembered=list,
        )
        with workspace(hosted):
            yield said

    return job


def sent(folder, source="", **options):
    return set(Shipment(folder, [], [source], kind="notebook", **options).manifest.files)


def test_private_files_stay_unless_the_job_names_them(folder, monkeypatch):
    public = {"notes.md", "tokenizer.json", "monkey.csv", "data/a.csv"}
    secrets = ["hf_token.txt", "deploy.pem", "secrets/db.yaml", "id_rsa", "prod.env", "data/credentials.json"]
    others = ["local.yaml", "runs/1.txt", ".env", "env/pyvenv.cfg", "patients/a.csv", "../beside.txt"]
    write(folder, dict.fromkeys([*public, *secrets, *others], ""))
    write(folder, {".gitignore": "local.yaml\nruns/", ".lakeshoreinclude": "!patients/"})
    write(folder, {"notes.md": "see ../beside.txt"})
    subprocess.run(["git", "init", "-q", folder], check=True)
    assert sent(folder) == public
    named = "names = 'hf_token.txt', 'local.yaml', 'patients/a.csv', 'patients', 'notes.md'"
    assert sent(folder, named) == {*public, "hf_token.txt", "local.yaml"}

    wanted = Wanted()
    assert not wanted.add(["id_rsa"]) and wanted.add(["data/a.csv", "data/b.csv"])
    assert sent(folder, wanted=wanted) == public
    monkeypatch.setenv("HOME", str(folder))
    assert sent(folder, "open('monkey.csv')") == {"monkey.csv"}


def test_a_job_that_goes_through_a_large_directory_gets_it_after_few_attempts(folder, job, monkeypatch):
    monkeypatch.setattr(project, "_MOST_ENTRIES", 5)
    names = {f"set/{kind}/{n}.png" for kind in "abcdef" for n in range(4)}
    write(folder, dict.fromkeys(names, "pixels"))
    wanted = Wanted()
    for _ in range(5):
        said = []
        with contextlib.suppress(TransportError), job(wanted=wanted, said=said):
            found = {str(path) for path in sorted(Path("set").rglob("*.png")) if path.read_text()}
        if not wanted.add(said[-1].get("missing", ())):
            break
    assert "missing" not in said[-1] and found == names


def test_a_call_does_not_miss_a_file_unnoticed(folder, job):
    write(folder, {"a.csv": "a", "cache.pkl": "", ".env": ""})
    with pytest.raises(TransportError, match=r"cache\.pkl"), job("open('a.csv')", kind="function"):
        Path("cache.pkl").exists()
    with job("open('a.csv')", kind="function") as notes:
        assert not Path("other.pkl").exists() and not Path(".env").exists()
    assert [".env" in note for note in notes] == [True]


def test_a_scan_names_the_files_that_it_may_skip(folder, job):
    write(folder, {"a.csv": "a", "token.txt": ""})
    with job() as said:
        assert sorted(path.name for path in Path().glob("*")) == ["a.csv", "token.txt"]
    assert "token.txt" not in str(said)
    with job() as said:
        assert [entry.name for entry in os.scandir() if entry.is_file()] == ["a.csv"]
    assert "token.txt" in str(said)


def test_a_large_copy_is_not_written_again_unless_a_job_has_changed_it(folder, job, host):
    write(folder, {"large.bin": "a" * 2**20})
    with job("open('large.bin')"):
        inode = Path("large.bin").stat().st_ino
        os.link("large.bin", host.parent / "link")  # so that no other file can get the number
    assert list(host.iterdir()) == []
    with job("open('large.bin')"):
        assert Path("large.bin").stat().st_ino == inode
    (host.parent / "link").write_text("b" * 2**20)
    with job("open('large.bin')"):
        assert Path("large.bin").read_text()[0] == "a"


def test_nothing_is_lost_in_the_users_directory(folder, job, host, monkeypatch):
    monkeypatch.setattr("lakeshore.base.file_version._SETTLED_NS", 0)
    write(host, {"log.txt": "0", "own.txt": "theirs"})
    write(folder, {"log.txt": "0", "own.txt": "mine"})
    for n in (1, 2):
        with job("open('log.txt')", is_users=True):
            Path("log.txt").write_text(f"of job {n}")
        write(folder, {"log.txt": f"of job {n}"})  # it has come back, and a later job finds both equal
        with job(is_users=True):
            pass
        write(folder, {"log.txt": f"edit {n}"})
        os.utime(folder / "log.txt", (4e9 + n, 4e9 + n))
        with job("open('log.txt')", is_users=True):
            assert Path("log.txt").read_text() == f"edit {n}"
    with pytest.raises(TransportError, match=r"own\.txt"), job(is_users=True):
        Path("own.txt").read_text()
    assert sorted(path.read_text() for path in host.iterdir()) == ["of job 1", "of job 2", "theirs"]


@pytest.mark.parametrize(
    ("text", "moved"),
    [
        ("/home/me/project", "/srv/home/me/project"),
        ("sqlite:////home/me/project/a.db", "sqlite:////srv/home/me/project/a.db"),
        ("train --out=/home/me/project/out 1", "train --out=/srv/home/me/project/out 1"),
        ("/home/me/project2/a", "/home/me/project2/a"),
        ("https://example.org/home/me/project/a", "https://example.org/home/me/project/a"),
    ],
)
def test_only_the_paths_of_the_project_are_moved(text, moved):
    move = Move("/home/me/project", "/srv/home/me/project")
    assert (move.to_host(text), move.to_submitter(moved)) == (moved, text)


def test_each_version_that_a_job_wrote_is_kept_when_an_edit_replaces_it(folder, host, job):
    for number in (1, 2):
        with job():
            Path("model.txt").write_text(f"trained {number}")
        write(folder, {"model.txt": f"edited {number}"})
        os.utime(folder / "model.txt", (4e9 + number,) * 2)
        with job("open('model.txt')"):
            assert Path("model.txt").read_text() == f"edited {number}"
    assert sorted(path.read_text() for path in host.rglob(".changed-*")) == ["trained 1", "trained 2"]
