"""Large arrays and pickles are packed and unpacked with one copy of their bytes, and to the same bytes."""

import subprocess
import sys
import textwrap
import threading

import msgpack
import numpy as np
import pytest

from lakeshore import wire
from lakeshore.errors import PackError, UnpackError
from lakeshore.wire import large

ARRAYS = {
    "plain": np.arange(300_000, dtype="f8"),
    "columns first": np.asfortranarray(np.arange(600_000, dtype="i4").reshape(600, 1000)),
    "every other": np.arange(600_000, dtype="f8")[::2],
    "dates": np.arange(300_000).astype("M8[s]"),
    "texts": np.full(100_000, "wort"),
    "records": np.zeros(200_000, dtype=[("a", "i4"), ("b", "f8")]),
    "padded": np.zeros(200_000, dtype=np.dtype([("a", "i1"), ("b", "f8")], align=True)),
}


def msgpack_body(array):
    """Return what msgpack alone makes of a large array."""
    whole = array.copy(order="C")
    described = whole.dtype.str if whole.dtype.names is None else None
    return msgpack.packb([described, list(whole.shape), whole.tobytes()])


@pytest.mark.parametrize("name", ["plain", "columns first", "every other", "dates", "texts"])
def test_the_bytes_are_those_of_msgpack(name):
    array = ARRAYS[name]
    assert wire.pack([1, array]) == msgpack.packb([1, msgpack.ExtType(1, msgpack_body(array))])


@pytest.mark.parametrize("name", ARRAYS)
@pytest.mark.parametrize(
    "nest", [lambda v: v, lambda v: {"a": [1, v], "b": v}, lambda v: (1, {"c": v}), lambda v: [[(v,)], v]]
)
def test_a_large_array_comes_back_at_any_location(name, nest):
    value = nest(ARRAYS[name])
    data = wire.pack(value)
    back = wire.unpack(data)
    assert wire.pack(back) == data
    leaf = back
    while not isinstance(leaf, np.ndarray):
        leaf = next(iter(leaf.values())) if isinstance(leaf, dict) else leaf[-1]
    assert leaf.dtype == ARRAYS[name].dtype and (leaf == ARRAYS[name]).all()
    assert leaf.flags.writeable and leaf.flags.owndata
    assert not large.held.leaves and not large._views


@pytest.mark.slow
def test_threads_do_not_mix_their_arrays():
    def work(number):
        for _ in range(20):
            value = {"n": number, "array": np.full(200_000, number, dtype="f8")}
            back = wire.unpack(wire.pack(value))
            assert back["n"] == number and (back["array"] == number).all()

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not large.held.leaves and not large._views


def test_a_value_that_fails_leaves_nothing_behind():
    with pytest.raises(wire.values.PackError):
        wire.pack([ARRAYS["plain"], object()])
    data = wire.pack([ARRAYS["plain"], 1])
    for damaged in (data[:-3], data[:20] + b"\xc1" + data[21:], data + b"\x01"):
        with pytest.raises(UnpackError):
            wire.unpack(damaged)
    assert not large.held.leaves and not large._views


def test_a_token_in_foreign_bytes_is_not_a_leaf():
    token = msgpack.ExtType(large.TOKEN_CODE, b"x" * 16)
    assert wire.unpack(msgpack.packb([token, b"y" * 2_000_000])) == [token, b"y" * 2_000_000]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="ru_maxrss has another unit elsewhere")
@pytest.mark.parametrize("way", ["argument", "result"])
def test_a_value_of_200_mb_takes_two_and_a_half_times_that_at_most(tmp_path, monkeypatch, way):
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path))
    call, value = {
        "argument": ("thunk(np.sum, np.ones(25_000_000))", "q.result(job)"),
        "result": ("thunk(np.ones, 25_000_000)", "q.result(job).sum()"),
    }[way]
    code = f"""
        import resource
        import numpy as np
        from lakeshore import SyncQueue, run_worker, thunk

        def peak():
            return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024

        q, before = SyncQueue("q"), peak()
        job = q.submit({call})
        run_worker(q, once=True)
        assert {value} == 25_000_000
        print(peak() - before)
    """
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(code)], capture_output=True, text=True, timeout=120
    )
    assert float(done.stdout) < 500, done.stderr


@pytest.mark.parametrize("before", [b"\xd8\x00", [0xD8, 0], b"\xd8\x00" * 9 + b"x"], ids=repr)
def test_no_other_part_of_a_value_is_taken_for_a_token(before):
    first, array = wire.unpack(wire.pack([before, ARRAYS["plain"]]))
    assert first == before and (array == ARRAYS["plain"]).all()


def test_a_codec_that_packs_parts_by_itself_loses_no_other_leaf():
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    frame = pandas.DataFrame({"mixed": [bytearray(b"x"), 1, "a"]})
    array, back, last = wire.unpack(wire.pack([ARRAYS["plain"], frame, ARRAYS["dates"]]))
    assert (array == ARRAYS["plain"]).all() and (last == ARRAYS["dates"]).all()
    assert back.equals(frame)


def test_buffers_are_cut_regardless_of_their_boundaries():
    assert list(large.cut([b"a", b"", b"bcdefgh", bytearray(b"ij")], 3)) == [b"abc", b"def", b"ghi", b"j"]


def test_a_leaf_that_msgpack_cannot_represent_is_too_large():
    packed = wire.pack_apart(np.broadcast_to(np.uint8(0), 2**32))
    with pytest.raises(PackError) as raised:
        packed.whole()
    assert raised.value.too_large
