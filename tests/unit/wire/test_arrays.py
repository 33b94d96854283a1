"""NumPy arrays: exact, or refused with the fix."""

import subprocess
import sys
import textwrap

import numpy as np
import pytest
from unit.wire.same import assert_same, round_trip

from lakeshore.errors import PackError
from lakeshore.wire import pack, unpack


def run(code):
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(code)], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr[-600:]
    return done.stdout


def test_object_arrays_are_refused_with_the_fix():
    for array in (np.array(["x", 2, None], dtype=object), np.array(None), np.zeros(1, [("a", "O")])):
        with pytest.raises(PackError, match=r"Python objects.*tolist\(\)"):
            pack({"a": array})


@pytest.mark.parametrize("unit", ["Y", "M", "W", "D", "h", "m", "s", "ms", "us", "ns", "ps", "25s"])
@pytest.mark.parametrize("kind", ["<M8", ">M8", "<m8", ">m8"])
def test_datetime_arrays_of_every_unit_are_read_back(kind, unit):
    array = np.array([0, 1, -5, np.iinfo("i8").min], "i8").astype(kind[0] + "i8").view(f"{kind}[{unit}]")
    for view in (array, array[::2], array.reshape(2, 2).T, array[:0], array[0:1].reshape(())):
        assert_same(round_trip(view), view)


def test_an_unpacked_array_is_writable():
    data = pack({"a": np.zeros(3), "t": (np.ones((2, 2)),)})
    got = unpack(data)
    got["a"] += 1
    got["t"][0][0, 0] = 9
    assert got["a"].flags.owndata or got["a"].base.flags.owndata
    assert unpack(data)["a"].tolist() == [0, 0, 0]


PADDED = np.dtype({"names": ["a", "b"], "formats": ["i1", "f8"], "offsets": [0, 8], "itemsize": 64})


# Padding is uninitialised memory, which may hold another array, a token or a file.
@pytest.mark.parametrize(
    ("dtype", "bytes_of_values"),
    [
        (PADDED, 9),
        (np.dtype([("x", PADDED, (2, 3)), ("y", "i4")]), 58),
        (np.dtype([("x", [("z", PADDED)])]), 9),
        (np.dtype("g"), (np.finfo("g").nmant == 63 and 10) or np.dtype("g").itemsize),
        (np.dtype("G").newbyteorder(), (np.finfo("g").nmant == 63 and 20) or np.dtype("G").itemsize),
    ],
    ids=["struct", "array of structs", "struct of structs", "long double", "complex long double, swapped"],
)
def test_padding_is_sent_as_zeros(dtype, bytes_of_values):
    memory = np.frombuffer(bytearray(b"\xee" * dtype.itemsize * 6), dtype)
    for sent in (memory, memory[::2], memory.reshape(2, 3).T, memory[:0], memory[0]):
        packed = pack(sent)
        assert packed.count(b"\xee") == np.size(sent) * bytes_of_values
        got = unpack(packed)
        assert (got.dtype, np.shape(got)) == (sent.dtype, np.shape(sent)) and pack(got) == packed
        assert np.ndim(sent) == 0 or (got.flags.writeable and got.flags.owndata)
    assert memory.tobytes().count(b"\xee") == dtype.itemsize * 6


def test_an_array_subclass_is_refused_with_a_fix_that_works():
    masked = np.ma.masked_array([1.0, 2.0], mask=[False, True])
    record = np.rec.array([(1, 2.0)], dtype=[("a", "i4"), ("b", "f8")])
    matrix = np.asarray([[1]]).view(np.matrix)
    with pytest.raises(PackError, match=r"MaskedArray.*value\.mask"):
        pack(masked)
    with pytest.raises(PackError, match="recarray"):
        pack(record)
    with pytest.raises(PackError, match="record"):
        pack(record[0])
    with pytest.raises(PackError, match="matrix"):
        pack(matrix)
    for fixed in ((masked.data, masked.mask), record.view(record.dtype.descr, np.ndarray), np.array(matrix)):
        assert_same(round_trip(fixed), fixed)


@pytest.mark.slow
def test_damaged_arrays_raise_only_unpack_error():
    out = run(
        r"""
        import numpy as np
        from lakeshore import wire
        from lakeshore.errors import UnpackError
        records = np.zeros(2, [("a", "f8"), ("b", "S3")])
        for value in (np.arange(4.0), np.array(["ab", "c"]), records, np.float64(1)):
            blob = wire.pack(value)
            swaps = [(b"<f8", b"|O8"), (b"<f8", b"O,O"), (b"<U2", b"|O8"), (b"|S3", b"|O8")]
            flips = (0, 1, 0x20, 0x4F, 0x7C, 0x7F, 0x80, 0x92, 0xC0, 0xC7, 0xD4, 0xFF)
            forged = [blob.replace(a, b) for a, b in swaps]
            forged += [blob[:n] + bytes([byte]) + blob[n + 1 :] for n in range(len(blob)) for byte in flips]
            for data in forged:
                try:
                    got = wire.unpack(data)
                except UnpackError:
                    continue
                getattr(got, "tobytes", bool)()
                assert getattr(got, "dtype", None) != object
        print("alive")
        """
    )
    assert out == "alive\n"
