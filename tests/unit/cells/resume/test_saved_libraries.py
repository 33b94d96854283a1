"""What the integrations add to snapshots, and what happens if a library lacks a private name."""

import pkgutil
import subprocess
import sys
import types

import pytest

from lakeshore.cells.resume import flow
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.process.trackers import Trackers, connected
from lakeshore.cells.resume.session import Reducers, all_aspects

RELEASED = """Surroundings Modes Iterators FileContents FileRecords OpenFiles LogHandlers LibrarySettings
Trackers Attributes Activity Figures Graphs Omissions LossyPickles Caveats KerasObjects Frameworks"""


def test_the_aspects_keep_the_names_under_which_releases_store_them():
    names = [kind.__name__ for kind in all_aspects()]
    assert set(names) >= set(RELEASED.split())
    assert len(set(names)) == len(names)
    assert names[:3] == ["Surroundings", "Modes", "Iterators"]


@pytest.mark.slow
def test_the_aspects_load_without_their_libraries():
    code = (
        "from lakeshore.cells.resume.session import all_aspects\n"
        "from lakeshore.base.integrations import registry\n"
        "before = registry.imported()\nall_aspects()\nassert registry.imported() == before"
    )
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("matplotlib:rc_context", ()),
        ("matplotlib.style:context", ("default",)),
        ("numpy:errstate", ()),
        ("pandas:option_context", ("display.width", 9)),
        ("sklearn:config_context", ()),
        ("threadpoolctl:threadpool_limits", ()),
        ("torch:enable_grad", ()),
        ("torch:set_grad_enabled", (True,)),
        ("torch.random:fork_rng", ()),
    ],
)
def test_the_block_of_a_library_can_be_continued(name, arguments):
    pytest.importorskip(name.partition(":")[0])
    manager = pkgutil.resolve_name(name)(*arguments)
    with manager:
        assert flow.check(manager, "line 1") is None


@pytest.mark.slow
def test_a_loader_without_a_private_method_is_an_obstacle_only_with_workers(monkeypatch):
    module = pytest.importorskip("torch.utils.data.dataloader")
    monkeypatch.delattr(module._MultiProcessingDataLoaderIter, "_process_data")
    aspect = Reducers(None)
    with aspect.watching():
        assert aspect.reduce(iter(module.DataLoader([1, 2]))) is not None
        iterator = iter(module.DataLoader([1, 2], num_workers=1))
        with pytest.raises(Obstacle, match="_process_data"):
            aspect.reduce(iterator)
        iterator._shutdown_workers()


class Session:
    def __init__(self, code):
        self.cell = {"code": code}
        self.namespace = {}
        self.notes = []
        self.note = self.notes.append


def stand_in(monkeypatch, name, **attributes):
    """Replace a tracker, which would need an account and a server."""
    module = types.ModuleType(name)
    vars(module).update(attributes)
    monkeypatch.setitem(sys.modules, name, module)


def test_the_run_of_a_tracker_continues_with_its_configuration(monkeypatch):
    calls = []
    run = types.SimpleNamespace(id="a", project="", entity="", settings=types.SimpleNamespace(mode="offline"))
    config = types.SimpleNamespace(as_dict=lambda: {"rate": 1}, update=lambda new, **_: calls.append(new))
    stand_in(monkeypatch, "wandb", run=run, config=config, init=lambda id, **_: calls.append(id))
    saving = Trackers(Session("wandb.log({})"))
    resuming = Trackers(Session(""))
    resuming.prepare(saving.facts())
    resuming.restore(saving.objects())
    assert calls == ["a", {"rate": 1}]
    assert connected() == ["wandb"]


def test_a_connection_that_cannot_be_continued_is_an_obstacle(monkeypatch):
    stand_in(monkeypatch, "comet_ml", get_running_experiment=object)
    with pytest.raises(Obstacle, match="comet_ml"):
        Trackers(Session("")).objects()
