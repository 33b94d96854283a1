"""Thunks: signatures, options, envelopes, and arguments without a codec."""

import functools
import inspect
import re

import pytest

from lakeshore import CaptureError, Dispatch, PackError, SyncQueue, Thunk, scope, thunk, udf, wire
from lakeshore.context import job_context
from lakeshore.functions.options import Options
from lakeshore.functions.transport import resolve
from lakeshore.notebook.render.values import call_shown

OPEN = {"registry": {}, "allow_pickled": True, "runtime_policy": "minor", "trusted": True}


def call(envelope):
    fn = resolve(wire.Envelope.from_bytes(envelope.to_bytes()).fn, **OPEN)
    return fn(*wire.unpack(envelope.args), **wire.unpack(envelope.kwargs))


def area(width, height=1, *, unit="m"):
    return [width * height, unit]


def test_the_envelope_holds_the_call_and_its_scope(tmp_path):
    with scope("a/b", root=tmp_path):
        envelope = thunk(area, 3, height=2).__envelope__(id="i", plane=None, key="k", parent="p")
    assert (envelope.id, envelope.prefix, envelope.key, envelope.parent) == ("i", "a/b", "k", "p")
    assert (wire.unpack(envelope.args), wire.unpack(envelope.kwargs)) == ([3], {"height": 2})
    assert envelope.arguments() == {"width": 3, "height": 2}
    assert call(envelope) == [6, "m"]


def test_a_submit_in_a_job_is_its_child():
    with job_context(prefix="", root="/", invocation_id="outer"):
        assert thunk(area, 1).__envelope__(id="i").parent == "outer"
    assert thunk(area, 1).__envelope__(id="i").parent is None


@pytest.mark.parametrize(
    ("args", "kwargs", "words"),
    [
        ((), {}, "missing a required argument: 'width'"),
        ((1, 2, 3), {}, "too many positional arguments"),
        ((1,), {"heigth": 2}, r"unexpected keyword argument 'heigth'.*'height'"),
        ((), {"widht": 2}, r"unexpected keyword argument 'widht'.*'width'"),
        ((1,), {"width": 2}, "multiple values for argument 'width'"),
    ],
)
def test_arguments_that_do_not_fit_are_refused_at_once(args, kwargs, words):
    for fn in (area, udf(area), functools.partial(area)):
        with pytest.raises(TypeError, match=rf"area\(\): .*{words}"):
            thunk(fn, *args, **kwargs)


def test_a_function_without_a_signature_works():
    assert call(thunk(dict, a=1).__envelope__(id="i")) == {"a": 1}
    assert call(thunk(max, 1, 2).__envelope__(id="i")) == 2


@pytest.mark.parametrize("bad", [3, None, "f"])
def test_an_object_that_is_not_callable_is_refused(bad):
    with pytest.raises(TypeError, match=f"callable.*{bad!r}"):
        thunk(bad)


def test_with_options_changes_only_the_options():
    base = thunk(area, 1)
    given = base.with_options(retries=2, backoff=0.5, timeout=3.0, name="n", log=True).with_options(retries=0)
    assert given.__envelope__(id="i").cfg == {
        "retries": 0,
        "backoff": 0.5,
        "timeout": 3.0,
        "name": "n",
        "log": True,
        "params": ["width"],
    }
    assert base.__envelope__(id="i").cfg == {"params": ["width"]}
    assert isinstance(given, Thunk)


@pytest.mark.parametrize(
    "bad",
    [
        *({"retries": n} for n in (-1, 101, 1.5, True)),
        *({"backoff": s} for s in (-1, 86401, float("nan"))),
        *({"timeout": s} for s in (0, "3", float("inf"))),
        *({"name": n} for n in ("", 3)),
        {"log": 1},
        {"transport": "magic"},
        {"capture_limit": 0},
    ],
    ids=str,
)
def test_an_impossible_option_is_refused(bad):
    with pytest.raises(ValueError, match=next(iter(bad))):
        thunk(area, 1).with_options(**bad)


def test_a_thunk_of_a_udf_keeps_its_options():
    assert thunk(udf(retries=3, name="n")(area), width=1).__envelope__(id="i").cfg == {
        "retries": 3,
        "name": "n",
    }


class Opaque:
    def __init__(self, v):
        self.v = v


def test_an_argument_without_a_codec_is_pickled_with_the_function():
    class Here(Opaque):
        pass

    def job(one, two, *, three):
        return [type(one) is Here, one.v, two, three.v]

    envelope = thunk(job, Here(1), [2], three=Here(3)).__envelope__(id="i")
    assert wire.unpack(envelope.args) == []
    assert envelope.fn["bound"] is True
    assert call(envelope) == [True, 1, [2], 3]


def test_arguments_inside_the_pickle_are_shown_and_found():
    class Model(Opaque):
        def __repr__(self):
            return f"Model({self.v})"

    def fit(model, data, lr, *, other):
        pass

    q = SyncQueue("gpu", dispatch=Dispatch(":memory:"))
    ids = q.submit_many([thunk(fit, Model(n), "x" * 5000, lr=n, other=Model(0)) for n in (1, 2)])
    assert [row["id"] for row in q.invocations(args={"lr": 2})] == ids[1:]
    envelope = wire.Envelope.from_bytes(q.plane.envelope(ids[1]))
    assert envelope.arguments() == {"model": "Model(2)", "lr": 2, "other": "Model(0)"}
    assert envelope.arguments_text() == "(Model(2), \u2026, lr=2, other=Model(0))"
    assert call_shown(q.plane.envelope(ids[1])) == "fit(Model(2), \u2026, lr=2, other=Model(0))"


def test_a_reference_with_such_an_argument_is_refused_with_the_fix():
    with pytest.raises(PackError, match=r"args\[0\].*Opaque.*transport='pickle'"):
        thunk(len, Opaque(1)).__envelope__(id="i")
    with pytest.raises(PackError, match=r'kwargs\["key"\]'):
        thunk(sorted, [1], key=Opaque(1)).__envelope__(id="i")


def test_transport_pickle_sends_by_value():
    assert thunk(len, [1]).with_options(transport="pickle").__envelope__(id="i").fn["kind"] == "pickle"


def test_the_capture_limit_includes_arguments():
    class Blob:
        data = None

    blob = Blob()
    blob.data = b"x" * 5000
    with pytest.raises(CaptureError, match=r"limit.* 4.0 KiB.*'args\[0\]'"):
        thunk(lambda b: b, blob).with_options(capture_limit=4096).__envelope__(id="i")


def test_updated_options_keep_the_others():
    assert Options(retries=2, name="n").updated(retries=1, name=None) == Options(retries=1, name="n")


def test_a_batch_describes_each_function_once():
    double, shared = (lambda x: x * 2), {}
    calls = [thunk(double, n) for n in range(3)] + [thunk(lambda x: x + 1, 3)]
    described = [call.__envelope__(id="i", shared=shared).fn for call in calls]
    assert described[0] is described[1] is described[2]
    assert described[3] is not described[0]
    assert len(shared) == 2


@pytest.mark.parametrize(
    ("fn", "args", "fits"),
    [
        (lambda a, b=1: None, (1,), True),
        (lambda a, b=1: None, (1, 2), True),
        (lambda a, b=1: None, (), False),
        (lambda a, b=1: None, (1, 2, 3), False),
        (lambda *a: None, (1,) * 50, True),
        (lambda a, *b: None, (), False),
        (lambda a, *, k: None, (1,), False),
        (lambda *, k: None, (), False),
        (lambda a, *, k=1: None, (1,), True),
        (lambda a, /, **kw: None, (1,), True),
        (lambda **kw: None, (), True),
        (lambda: None, (1,), False),
    ],
)
def test_arguments_by_position_are_counted_as_python_does(fn, args, fits):
    if fits:
        thunk(fn, *args)
        return
    with pytest.raises(TypeError, match=re.escape(str(inspect.signature(fn)))):
        thunk(fn, *args)
