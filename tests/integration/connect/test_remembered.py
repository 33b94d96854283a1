"""`connect` remembers a host's options, and asks before it copies gigabytes."""

import io
import os

import pytest
from support.lab_machine import SYSTEM_PYTHON

import lakeshore
from lakeshore import DispatchError, SyncQueue, thunk
from lakeshore.planes.ssh import host


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_a_plain_connect_uses_the_last_options(connect, lab, tmp_path, monkeypatch, capsys):
    def place_of_job(**options):
        q = SyncQueue("gpu", dispatch=connect(**{"python": None, **options}))
        return q.result(q.submit(thunk(lambda: (os.getcwd(), os.environ.get("WORD")))), timeout=120)

    monkeypatch.chdir(tmp_path)
    first = place_of_job(python=SYSTEM_PYTHON, cd="~", setup="export WORD=hunter2", gpus=iter([1]))
    assert tuple(first) == (str(lab.home), "hunter2")
    assert "last connection" not in capsys.readouterr().err
    assert place_of_job() == first
    assert f"--python {SYSTEM_PYTHON} --cd '~' --gpus 1 --setup …. To reset" in capsys.readouterr().err

    (tmp_path / "other").mkdir()
    monkeypatch.chdir(tmp_path / "other")
    folder, word = place_of_job()
    assert folder.endswith("/other") and word == "hunter2"
    assert place_of_job(python=SYSTEM_PYTHON)[1] is None

    monkeypatch.setattr(host, "LARGE_BYTES", 1024**2)
    with pytest.raises(DispatchError, match="iB of packages to gpubox needs your consent.*--yes.*--python"):
        lakeshore.connect("gpubox", forget=True)


def test_large_files_need_consent(connect, tmp_path, monkeypatch):
    def submit(n_megabytes, answer=None):
        (tmp_path / "big.bin").write_bytes(bytes(n_megabytes * 1024**2))
        monkeypatch.setattr("sys.stdin", io.StringIO() if answer is None else Terminal(f"{answer}\n"))
        return q.result(q.submit(thunk(os.path.getsize, "big.bin")), timeout=120) // 1024**2

    monkeypatch.chdir(tmp_path)
    q = SyncQueue("large", dispatch=connect())
    monkeypatch.setattr(host, "LARGE_BYTES", 2 * 1024**2)
    assert submit(1) == 1
    for answer in (None, "n"):
        with pytest.raises(DispatchError, match="3.0 MiB of the job's files to gpubox needs your consent"):
            submit(3, answer)
    assert submit(3, "y") == 3
    assert submit(4) == 4
    with pytest.raises(DispatchError, match="--yes"):
        submit(6)
    connect(yes=True)
    assert submit(6) == 6
