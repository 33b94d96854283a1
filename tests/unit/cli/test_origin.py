"""`ls` and `show` display the notebook and the cell of a job."""

from __future__ import annotations

import json

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.cli.app import run

SOURCE = "%%lakeshore run\nimport os\nmodel.fit(X)\nprint('\x1b[2J')"


def test_ls_and_show(home, capsys) -> None:
    call = thunk(dict).with_options(name="cell-3", tags="cell:0123456789abcdef0123")
    call = call.with_cfg(origin={"notebook": "/projects/mnist.ipynb", "cell": "3", "source": SOURCE})
    plane = Dispatch(home / "dispatch.sqlite")
    SyncQueue("gpu", dispatch=plane).submit(call)
    plane.close()

    def printed(*words: str) -> str:
        assert run(list(words)) == 0
        return capsys.readouterr().out

    listed, shown = printed("ls"), printed("show", "cell-3")
    assert "cell-3: model.fit(X)  mnist.ipynb" in listed
    assert "cell:0123456789abcdef0123" not in listed
    assert "/projects/mnist.ipynb" in shown
    assert "import os\nmodel.fit(X)\n" in shown
    assert "\x1b" not in shown
    (row,) = json.loads(printed("ls", "--json"))
    assert (row["name"], row["tags"], row["source"]) == ("cell-3", ["cell:0123456789abcdef0123"], SOURCE)
