"""Running one job: refused envelopes, errors, results and streams."""

import importlib
import platform
import re
import sys

import msgpack
import pytest

from lakeshore import InvocationFailed, SyncQueue, run, thunk, wire


def altered(plane, q, change, job=lambda: 1):
    """Put a job on the plane whose envelope `change` was let loose on."""
    inv = q.submit(thunk(job))
    fields = msgpack.unpackb(plane.envelope(inv), raw=False, strict_map_key=False)
    plane.cancel(inv)
    change(fields)
    fields["id"] = inv + "x"
    return plane.submit("gpu", msgpack.packb(fields, use_bin_type=True), id=inv + "x")


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"\xc1\xc1garbage", "`q.submit`"),
        (b"", "`q.submit`"),
        (wire.pack({"x": 1}), "`thunk(f, x)`"),
        (wire.pack([1, 2]), "q.claim()"),
        (wire.pack(None), "q.claim()"),
    ],
)
def test_a_malformed_job_fails_at_once_and_the_next_one_runs(plane, q, drain, data, message):
    plane.submit("gpu", data, id="bad")
    good = q.submit(thunk(lambda: 42))
    assert drain(retries=5) == 2
    row = plane.get("bad")
    assert (row["state"], row["attempt"]) == ("failed", 1)
    assert row["error"].startswith("UnpackError: ")
    assert message in row["error"]
    assert q.result(good) == 42
    assert list(plane.journal_read("bad", timeout=0)) == []


def test_a_newer_envelope_stays_in_the_queue_with_both_versions_named(plane, q, drain):
    inv = altered(plane, q, lambda fields: fields.update(v=99))
    assert drain() == 1
    assert plane.get(inv)["state"] == "queued"
    assert re.match(rf"UnpackError: .*0\.99\b.* 0\.{wire.WIRE_VERSION}\b", plane.get(inv)["error"])
    assert "q.claim" not in plane.get(inv)["error"]


@pytest.mark.parametrize(
    "cfg",
    [{"retries": "many"}, {"retries": -1}, {"timeout": 0}, {"timeout": True}, {"backoff": float("nan")}],
)
def test_an_impossible_option_fails_the_job_with_its_name(plane, q, drain, cfg):
    inv = altered(plane, q, lambda fields: fields.update(cfg=cfg))
    assert drain(retries=3) == 1
    assert next(iter(cfg)) in plane.get(inv)["error"]


def test_broken_arguments_fail_at_once(plane, q, drain):
    inv = altered(plane, q, lambda fields: fields.update(args=wire.pack({"no": "list"})))
    assert drain(retries=3) == 1
    assert "UnpackError" in plane.get(inv)["error"]


def test_a_refused_pickle_names_the_option_and_the_flag(plane, q, drain):
    inv = q.submit(thunk(lambda: 1))
    assert drain(retries=3, allow_pickled=False) == 1
    assert "allow_pickled=True" in plane.get(inv)["error"]
    assert "--allow-pickled" in plane.get(inv)["error"]


def test_a_pickle_of_another_python_is_refused_unread(plane, q, drain):
    def change(fields):
        fields["fn"]["blob"] = b"not a pickle"
        fields["fn"]["runtime"]["python"] = "3.7.1"

    inv = altered(plane, q, change)
    assert drain(retries=3) == 1
    error = plane.get(inv)["error"]
    assert "3.7.1" in error
    assert platform.python_version() in error


REFERRED = """
from lakeshore import udf

@udf(transport="ref")
def referred():
    return {value}
"""


def test_a_reference_runs_the_current_function_of_its_module(q, tmp_path, monkeypatch):
    """Also for a worker that has run it before: loaded anew, replaced, or of another source."""
    file = tmp_path / "lakeshore_referred.py"
    file.write_text(REFERRED.format(value=1))
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("lakeshore_referred")
    monkeypatch.setitem(sys.modules, "lakeshore_referred", module)
    with q.worker():
        assert [q.call(thunk(module.referred)) for _ in range(2)] == [1, 1]
        gates = SyncQueue("gates", dispatch=q.plane)
        old = q.submit(thunk(module.referred), after=gates.submit(0))
        file.write_text(REFERRED.format(value=22))
        importlib.reload(module)
        assert [q.call(thunk(module.referred)) for _ in range(2)] == [22, 22]
        gates.ack(gates.claim())
        with pytest.raises(InvocationFailed, match="StaleSource"):
            q.result(old)
        assert q.status(old)["attempt"] == 1  # failed at once


@pytest.mark.parametrize("prefix", ["/etc", "../out", "a/../../b", "a\\b"])
def test_a_prefix_outside_the_root_is_refused(plane, q, drain, tmp_path, prefix):
    root = tmp_path / "root"
    root.mkdir()
    inv = altered(plane, q, lambda fields: fields.update(prefix=prefix))
    assert drain(retries=3, root=root) == 1
    assert "KeyContractError" in plane.get(inv)["error"]
    assert list(tmp_path.iterdir()) == [root]


@pytest.mark.parametrize("allocation", ["", "4711"])
def test_only_in_an_allocation_three_losses_point_to_its_logs(q, drain, monkeypatch, allocation):
    monkeypatch.setenv("LAKESHORE_ALLOCATION", allocation)
    job = q.submit(thunk(lambda: 1))
    for _ in range(3):
        q.claim(lease=0)
    drain()
    error = q.status(job)["error"]
    assert error.startswith("PoisonPill") and ("SLURM" in error) == bool(allocation)


def test_a_job_that_killed_three_workers_is_not_run_again(plane, q, drain):
    inv = q.submit(thunk(lambda: 1))
    for n in range(3):
        assert plane.claim("gpu", f"dead-{n}", lease=0.01, wait=60).attempt == n + 1
    assert plane.claim("gpu", "w", lease=0.01, wait=60).attempt == 4
    while not drain(retries=9):
        pass
    row = plane.get(inv)
    assert row["state"] == "failed"
    assert row["error"].startswith("PoisonPill: 4 ")
    kinds = {wire.Frame.from_bytes(data).kind for _, data in plane.journal_read(inv, timeout=0)}
    assert wire.FrameKind.ERROR not in kinds


def failure(plane, q, drain, job, *args, **options):
    inv = q.submit(thunk(job, *args))
    drain(**{"retries": 0, **options})
    row = plane.get(inv)
    assert row["state"] == "failed"
    with pytest.raises(InvocationFailed) as caught:
        q.result(inv)
    return row, caught.value


def test_a_traceback_shows_only_the_user_s_frames(plane, q, drain):
    def divide(by):
        return 10 / by

    row, error = failure(plane, q, drain, divide, 0)
    assert row["error"] == "ZeroDivisionError: division by zero"
    assert "in divide" in error.traceback
    assert "lakeshore/" not in error.traceback
    frames = [wire.Frame.from_bytes(data) for _, data in plane.journal_read(row["id"], timeout=0)]
    assert [frame.kind for frame in frames] == [wire.FrameKind.ERROR]
    assert frames[0].meta["type"] == "ZeroDivisionError"


def test_an_async_traceback_shows_only_the_user_s_frames(plane, q, drain):
    async def fails():
        raise LookupError("gone")

    async def yields():
        yield 1
        raise LookupError("gone")

    for body in (fails, yields):
        _, error = failure(plane, q, drain, body)
        assert f"in {body.__name__}" in error.traceback
        assert "asyncio" not in error.traceback
        assert "During handling" not in error.traceback
        assert error.traceback.count("Traceback") == 1


def test_an_exception_whose_str_raises_is_reported_by_its_type(plane, q, drain):
    def job():
        class Odd(Exception):
            def __init__(self, a, b):
                self.a = a

            def __str__(self):
                raise SystemExit

            __repr__ = __str__

        raise Odd(1, 2)

    row, _ = failure(plane, q, drain, job)
    assert row["error"].startswith("Odd")
    good = q.submit(thunk(lambda: 1))
    drain()
    assert q.result(good) == 1


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (SystemExit(3), "SystemExit"),
        (KeyboardInterrupt(), "KeyboardInterrupt"),
        (GeneratorExit(), "GeneratorExit"),
        (BaseException("x"), "BaseException: x"),
        (ValueError("\ud800 and \0"), "ValueError: \\ud800 and"),
    ],
)
def test_any_exception_fails_only_its_own_job(plane, q, drain, error, text):
    def job():
        raise error

    row, _ = failure(plane, q, drain, job)
    assert row["error"].startswith(text)


def test_the_traceback_of_a_deep_recursion_is_cut(plane, q, drain):
    def deep(n):
        return deep(n + 1) + 1

    row, error = failure(plane, q, drain, deep, 0)
    assert row["error"].startswith("RecursionError")
    assert len(error.traceback) <= 64 * 1024


def test_a_huge_error_message_is_cut(plane, q, drain):
    def job():
        raise ValueError("x" * 10_000_000)

    row, error = failure(plane, q, drain, job)
    assert len(row["error"]) < 20_000
    assert len(error.traceback.encode()) <= 64 * 1024


def test_a_traceback_shows_causes_and_groups(plane, q, drain):
    def job():
        try:
            {}["k"]
        except KeyError as exc:
            raise ExceptionGroup("both", [ValueError("one"), OSError("two")]) from exc

    _, error = failure(plane, q, drain, job)
    assert all(word in error.traceback for word in ("KeyError", "one", "two"))


def test_a_result_over_the_limit_fails_with_the_fix(plane, q, drain, monkeypatch):
    monkeypatch.setenv("LAKESHORE_MAX_PAYLOAD", "5000")
    row, _ = failure(plane, q, drain, lambda: b"x" * 6000)
    assert "run.write" in row["error"]


def test_a_yield_over_the_limit_fails_the_job_there(plane, q, drain, monkeypatch):
    monkeypatch.setenv("LAKESHORE_MAX_PAYLOAD", "5000")

    def job():
        yield 1
        yield b"x" * 6000

    row, _ = failure(plane, q, drain, job)
    assert "run.write" in row["error"]
    kinds = [wire.Frame.from_bytes(data).kind for _, data in plane.journal_read(row["id"], timeout=0)]
    assert kinds == [wire.FrameKind.VALUE, wire.FrameKind.ERROR]


def test_yielded_values_are_streamed(plane, q, drain):
    def job():
        yield from ("a", None, 0)
        return "result"

    inv = q.submit(thunk(job))
    drain()
    assert list(q.stream(inv)) == ["a", None, 0]
    assert q.result(inv) == "result"
    frames = [wire.Frame.from_bytes(data) for _, data in plane.journal_read(inv, timeout=0)]
    assert frames[-1].kind == wire.FrameKind.END
    assert [frame.seq for frame in frames] == [0, 1, 2, 3]


def test_a_large_yielded_value_arrives_whole(q, drain):
    big = bytes(range(256)) * (3 * 4096 + 1)

    def job():
        yield 1
        yield bytes(range(256)) * (3 * 4096 + 1)
        yield 2

    inv = q.submit(thunk(job))
    drain()
    assert list(q.stream(inv)) == [1, big, 2]


def test_a_body_without_yields_writes_no_frame(plane, q, drain):
    inv = q.submit(thunk(lambda: 1))
    drain()
    assert list(plane.journal_read(inv, timeout=0)) == []


def test_a_stream_shows_only_the_last_attempt(plane, q, drain, tmp_path):
    flag = tmp_path / "flag"

    def job():
        first = not flag.exists()
        flag.touch()
        for n in range(4):
            if first and n == 2:
                raise OSError("half-way")
            yield [n, first]

    inv = q.submit(thunk(job))
    assert drain(retries=1) == 2
    assert list(q.stream(inv)) == [[n, False] for n in range(4)]
    assert plane.get(inv)["attempt"] == 2


def test_a_stream_raises_the_error_after_the_values(q, drain):
    inv = q.submit(thunk(lambda: (10 // (3 - n) for n in range(5))))
    drain(retries=0)
    got = []
    with pytest.raises(InvocationFailed, match="ZeroDivisionError"):
        got.extend(q.stream(inv))
    stream = q.stream(inv)
    assert [next(stream), next(stream), next(stream)] == [3, 5, 10]


def test_run_has_the_job_s_id_attempt_and_fence(q, drain, tmp_path):
    def job():
        path = run.write("out.txt")
        path.write_text("hi")
        return {"key": "out.txt", "id": run.invocation_id, "attempt": run.attempt, "fence": run.fence}

    inv = q.submit(thunk(job))
    drain(root=tmp_path)
    assert q.result(inv) == {"key": "out.txt", "id": inv, "attempt": 1, "fence": 1}
    assert (tmp_path / "out.txt").read_text() == "hi"


def test_progress_is_thinned_and_the_last_report_kept(plane, q, drain, monkeypatch):
    monkeypatch.setattr("lakeshore.context.PROGRESS_INTERVAL", 600.0)

    def job():
        for n in range(1000):
            run.progress(n + 1, 1000, "rows")

    inv = q.submit(thunk(job))
    drain()
    reports = [
        wire.Frame.from_bytes(data).body for _, data in plane.journal_read(f"{inv}.progress", timeout=0)
    ]
    assert reports[-1].items() >= {"done": 1000.0, "total": 1000.0, "note": "rows"}.items()
    assert {report["done"] for report in reports} <= {None, 1.0, 1000.0}


INTERNALS = ("msgpack", "_Walk", "During handling", "lakeshore/wire", "_packer")


class Model:
    def __init__(self, times=None):
        self.times = times

    def __repr__(self):
        return "<Model of 3 hours>"

    def _repr_html_(self):
        return "<b>Model</b>"


def unpackable(form):
    def result():
        return {"model": Model(), "loss": 0.5} if form == "dict" else Model()

    def yields():
        yield 1
        yield Model()

    async def later():
        yield 1
        yield Model()

    return {"dict": result, "object": result, "yield": yields, "async yield": later}[form]


def without_pickles(function):
    return {"allow_pickled": False, "registry": {function.__qualname__: function}}


@pytest.mark.slow
@pytest.mark.parametrize("form", ["dict", "object", "yield", "async yield"])
def test_without_pickles_a_value_with_no_codec_fails_the_job_and_is_displayed(q, drain, form, isolation):
    function = unpackable(form)
    inv = q.submit(thunk(function))
    assert drain(retries=3, isolation=isolation, **without_pickles(function)) == 1
    with pytest.raises(InvocationFailed) as caught:
        q.result(inv)
    assert caught.value.type == "PackError"
    assert ('["model"]' if form == "dict" else "'Model'") in caught.value.message
    assert not [word for word in INTERNALS if word in str(caught.value)]
    (shown,) = [item["display"] for item in q.logs(inv, timeout=0.1)]
    assert "<Model of 3 hours>" in shown["text/plain"]
    assert ("text/html" in shown) is (form != "dict")


def test_a_refused_result_names_a_way_to_store_it(q, drain):
    inv = q.submit(thunk(Model))
    drain(**without_pickles(Model))
    with pytest.raises(InvocationFailed, match=r"PackError: .*run\.write\('it\.pkl'\)"):
        q.result(inv)


def test_a_refused_yield_ends_the_stream(q, drain):
    function = unpackable("yield")
    stream = q.stream(q.submit(thunk(function)))
    drain(retries=3, **without_pickles(function))
    got = []
    with pytest.raises(InvocationFailed, match="PackError: .*'Model'"):
        got.extend(stream)
    assert next(iter(q.stream(stream.id))) == 1


@pytest.mark.parametrize("form", ["path", "text", "in a list", "nothing"])
def test_a_broken_key_contract_fails_at_once_with_the_fix(q, drain, tmp_path, form):
    def job():
        path = run.write("x.txt")
        path.write_text("hello")
        return {"path": path, "text": str(path), "in a list": [{"a": path}], "nothing": None}[form]

    inv = q.submit(thunk(job))
    assert drain(retries=3, root=tmp_path) == 1
    with pytest.raises(InvocationFailed) as caught:
        q.result(inv)
    assert (caught.value.type, caught.value.traceback) == ("KeyContractError", None)
    assert "'x.txt'" in caught.value.message
    assert ("run.read(key)" in caught.value.message) is (form != "nothing")
    assert ("not returned" in caught.value.message) is (form == "nothing")
