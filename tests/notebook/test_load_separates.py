"""`%lakeshore load` names the variables that no longer share their objects with the loaded ones."""

from types import SimpleNamespace

import pytest
from support.projects import project

from lakeshore.cell_jobs.variables import separation_notes


def notes(before, **loaded):
    replaced = {name: before[name] for name in loaded}
    return "\n".join(separation_notes(replaced, loaded, before | loaded))


def test_load_names_the_model_of_a_trainer(tmp_path):
    with project(tmp_path) as start:
        k = start()
        k.ok(
            "%lakeshore worker start gpu", "class Box: pass\nmodel, trainer, unrelated = Box(), Box(), Box()"
        )
        k.ok("trainer.model = model", "%%lakeshore submit gpu --cell --wait\ntrainer.model.weight = 3")
        text = k.run("%lakeshore load _lakeshore trainer").text
        assert "`model = trainer.model`" in text
        assert "unrelated" not in text


def test_layers_and_optimizers_are_named():
    torch = pytest.importorskip("torch")
    old, new = (torch.nn.ModuleDict({"head": torch.nn.Linear(2, 2)}) for _ in range(2))
    old.device = torch.device("cpu")
    before = {"model": old, "head": old.head, "device": old.device, "runs": [old]}
    text = notes(before | {"opt": torch.optim.SGD(old.parameters(), 0.1)}, model=new)
    assert "`head = model.head`" in text
    assert "`opt` still holds a part of the old `model`" in text
    assert "`runs` still holds the old object" in text
    assert "device" not in text


def test_only_a_path_that_exists_is_suggested():
    first, second, constant, shape = [1], [2], [3], (4, 5)
    state = {"runs": [first, second], "constant": constant, "shape": shape}
    before = {"state": state, "first": first, "second": second, "constant": constant, "shape": shape}
    text = notes(before, state={"runs": [[9]], "constant": constant})
    assert "`first = state['runs'][0]`" in text
    assert "`second` still holds a part" in text
    assert "constant" not in text
    assert "shape" not in text


def test_large_data_does_not_hide_the_model():
    old, new = (SimpleNamespace(rows=[[n] for n in range(300_000)], model={}) for _ in range(2))
    assert "`model = trainer.model`" in notes({"trainer": old, "model": old.model}, trainer=new)


def test_tables_that_share_an_index_are_not_named():
    df = pytest.importorskip("pandas").DataFrame({"a": [1, 2]}, index=[5, 7])
    text = notes({"df": df, "alias": df, "doubled": df * 2}, df=df.copy(deep=True))
    assert "`alias = df`" in text
    assert "doubled" not in text
