"""A store of an earlier release has set no space aside, so a full disk needs the user's help."""

from __future__ import annotations

import os

import pytest
from released import stores
from support.small_disk import mounted

from lakeshore.cli.app import run


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize("release", [stores.FIRST, stores.SECOND, stores.THIRD], ids=["1", "2", "3"])
def test_the_advice_for_a_full_disk_is_enough_to_prune(release, tmp_path, capsys):
    with mounted(tmp_path / "disk", 40) as disk:
        prune = ["prune", "--older-than", "0s", "--plane", stores.sqlite(release, disk.path)]
        disk.fill(0)
        filler = disk.path / "filler"
        assert run(prune) != 0
        assert "Free 1 MB" in " ".join(capsys.readouterr().err.split())
        os.truncate(filler, filler.stat().st_size - 1_000_000)
        assert run(prune) == 0
        assert "jobs deleted" in capsys.readouterr().out
