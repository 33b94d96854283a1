"""The debugger has true copies of the small objects of libraries, and no clients or credentials."""

import pytest

from lakeshore import wire
from lakeshore.cell_jobs.rebuilt_frames import NotRecorded, RebuiltFrames
from lakeshore.cells.frames import packed_frames

pytestmark = pytest.mark.slow


def copies_of(**variables):
    """Return what the debugger has for the variables of a job that fails."""
    names = {"__name__": "__main__"}
    exec(f"def fail({', '.join(variables)}): raise ValueError", names)
    with pytest.raises(ValueError) as caught:
        names["fail"](**variables)
    error = caught.value.with_traceback(caught.tb.tb_next)
    return RebuiltFrames(wire.unpack(packed_frames(error)), {}).error.__traceback__.tb_frame.f_locals


def test_tensors_have_their_gradients_and_do_not_look_detached():
    torch = pytest.importorskip("torch")
    model, x = torch.nn.Linear(2, 1), torch.ones(2, requires_grad=True)
    hidden = model(x)
    hidden.retain_grad()
    loss = hidden.sum()
    loss.backward()
    optimizer = torch.optim.Adam(model.parameters())
    optimizer.step()
    view = torch.ones(1000, 1000, requires_grad=True)[:3, 0]
    sparse = (x * 2).to_sparse()
    copies = copies_of(model=model, x=x, hidden=hidden, loss=loss, opt=optimizer, view=view, sparse=sparse)
    assert type(copies["model"].weight) is torch.nn.Parameter
    assert copies["model"].weight.grad.tolist() == [[1, 1]]
    assert copies["x"].grad.equal(x.grad)
    assert copies["hidden"].grad.tolist() == [1]
    assert [repr(copies[name]) for name in ("loss", "view", "sparse")] == list(
        map(repr, (loss, view, sparse))
    )
    assert copies["opt"].state_dict()["state"][0]["step"] == 1
    with pytest.raises(RuntimeError, match="lacks its autograd graph"):
        copies["loss"].backward()


def test_small_models_images_and_tables_are_available():
    ensemble, image = pytest.importorskip("sklearn.ensemble"), pytest.importorskip("PIL.Image")
    polars, sparse = pytest.importorskip("polars"), pytest.importorskip("scipy.sparse")
    copies = copies_of(
        forest=ensemble.RandomForestClassifier(2, bootstrap=False).fit([[0], [1]], [0, 1]),
        photo=image.new("RGB", (224, 224), "red"),
        poster=image.new("RGB", (2000, 2000)),
        table=polars.DataFrame({"word": ["a", "b"]}),
        matrix=sparse.eye(2).tocsr(),
    )
    assert copies["forest"].predict([[0], [1]]).tolist() == [0, 1]
    assert copies["photo"].getpixel((0, 0)) == (255, 0, 0)
    assert "too large" in repr(copies["poster"])
    assert copies["table"]["word"].to_list() == ["a", "b"]
    assert copies["matrix"].toarray().tolist() == [[1, 0], [0, 1]]


def test_clients_credentials_and_hidden_models_are_summarized():
    requests, fsspec = pytest.importorskip("requests"), pytest.importorskip("fsspec")
    xgboost = pytest.importorskip("xgboost")
    copies = copies_of(
        client=requests.Session(),
        response=requests.Response(),
        files=fsspec.filesystem("memory", password="swordfish-77"),
        booster=xgboost.Booster(),
    )
    assert [type(each) for each in copies.values()] == [NotRecorded] * 4


def test_a_guide_of_pyro_keeps_its_model():
    guide = pytest.importorskip("pyro.infer.autoguide").AutoDelta(print)
    copies = copies_of(guide=guide)
    assert callable(guide.model)
    assert callable(copies["guide"].model)
