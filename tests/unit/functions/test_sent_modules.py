"""Which of the user's modules are stored with a submitted call."""

import importlib
import subprocess

import pytest
from support.stored_texts import found_in

from lakeshore import Dispatch, SyncQueue, thunk


@pytest.mark.parametrize(
    ("ignored", "imports", "sent"),
    [
        ("", "", ["text of net", "text of local"]),
        ("local.py", "", ["text of net"]),
        ("local.py", "from . import local", ["text of net", "text of local"]),
    ],
    ids=["not ignored", "ignored", "ignored but imported"],
)
def test_a_module_that_git_ignores_is_sent_only_if_an_import_leads_to_it(
    tmp_path, home, monkeypatch, ignored, imports, sent
):
    project = tmp_path / "project"
    package = project / "model_zoo"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text(imports)
    (package / "net.py").write_text("VALUE = 'text of net'")
    (package / "local.py").write_text("VALUE = 'text of local'")
    (project / ".gitignore").write_text(ignored)
    subprocess.run(["git", "init", "-q"], cwd=project, check=True)
    monkeypatch.chdir(project)
    monkeypatch.syspath_prepend(project)

    notebook = {"__name__": "__main__", "importlib": importlib}
    exec("def load(name):\n    import model_zoo\n    importlib.import_module(f'model_zoo.{name}')", notebook)
    with Dispatch(home / "dispatch.sqlite") as plane:
        SyncQueue("gpu", dispatch=plane).submit(thunk(notebook["load"], "net"))

    assert found_in(home, "text of net", "text of local") == sent
