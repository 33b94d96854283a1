"""Random values of many kinds arrive as pickle delivers them, inline and as content."""

import datetime as dt
import io
import pickle
import random
import zoneinfo
from dataclasses import replace
from decimal import Decimal
from fractions import Fraction

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image, PngImagePlugin
from support.long_form import LONG

from lakeshore import Dispatch, SyncQueue, run_worker, thunk, wire
from lakeshore.errors import PackError
from lakeshore.ids import new_id
from lakeshore.wire.codecs import fields
from lakeshore.wire.content import Split

pl = pytest.importorskip("polars")
pytestmark = pytest.mark.slow

ROUNDS = 1000 if LONG else 60
DTYPES = ["f8", "f4", "f2", "i8", "u1", "?", "c16", "M8[s]", "m8[ms]", "U3", "S2", [("a", "i4"), ("b", "f8")]]


def delivered(value):
    split = Split(lambda: True)
    packed = b"".join(wire.pack_apart([value], split=split).whole())
    return wire.unpack(packed, lambda name: memoryview(bytearray().join(split.parts[name].source)))[0]


def rows(rng):
    return rng.choice([0, 1, 3, 3, 7, 7, 7, 20, 20, 30_000])


def array(rng):
    shape = (rows(rng), *rng.choice([(), (1,), (6,), (2, 5)]))
    value = np.arange(np.prod(shape)).reshape(shape).astype(rng.choice(DTYPES[:2] + DTYPES[3:]))
    layouts = [np.asfortranarray, np.transpose, np.flip, lambda a: a[::2], lambda a: a.swapaxes(0, -1)]
    for _ in range(rng.randrange(3)):
        value = rng.choice(layouts)(value)
    return value


def tensor(rng):
    torch = pytest.importorskip("torch")
    dtype = rng.choice([torch.float32, torch.bfloat16, torch.int64, torch.complex64, torch.bool])
    value = torch.arange(rows(rng) * 24).reshape(-1, 2, 3, 4).to(dtype)
    layouts = [
        lambda t: t.permute(rng.sample(range(t.ndim), t.ndim)),
        lambda t: t.unsqueeze(0).expand(2, *t.shape),
        lambda t: t.contiguous(memory_format=torch.channels_last) if t.ndim == 4 else t,
        lambda t: t.flatten()[1:],
        lambda t: t.sum().to(dtype),
    ]
    for _ in range(rng.randrange(3)):
        value = rng.choice(layouts)(value)
    if (dtype.is_floating_point or dtype.is_complex) and rng.random() < 0.5:
        value.requires_grad_()
    if rng.random() < 0.2:
        value.label = "train"
    return value


def image(rng):
    mode = rng.choice(["1", "L", "P", "RGB", "RGBA", "CMYK", "I", "F"])
    value = Image.frombytes("L", (5, 4), rng.randbytes(20)).convert(mode)
    text = PngImagePlugin.PngInfo()
    text.add_itxt("prompt", "größer")
    exif = Image.Exif()
    exif[274] = 6
    file = io.BytesIO()
    try:
        format = rng.choice(["PNG", "JPEG", "TIFF", "BMP", "GIF", "WEBP", "TGA", "none"])
        value.convert("L" if mode in "IF" else mode).save(
            file, format, dpi=(300, 150), exif=exif, pnginfo=text
        )
        value = Image.open(file)
    except (OSError, KeyError, ValueError):
        value.info = rng.choice([{}, {"dpi": (72, 72)}, {"note": [1, b"x"]}])
    return rng.choice([value, value, value.copy(), value.crop((0, 0, 2, 2))])


def column(rng, n):
    numbers = pd.Series(np.arange(n))
    times = pd.Series(pd.date_range("2020", periods=n, freq="h"))
    kinds = [
        lambda: (numbers % 2).astype(
            rng.choice(["f8", "f4", "u2", "?", "c16", "Int64", "Float32", "boolean"])
        ),
        lambda: numbers.astype(str).astype(rng.choice([object, "string", "string[pyarrow]", "category"])),
        lambda: (numbers % 3).astype(pd.CategoricalDtype([2, 1, 0, 9], ordered=True)),
        lambda: numbers.astype("int64[pyarrow]"),
        lambda: numbers.astype(object).where(numbers % 2 == 0, rng.choice([None, np.nan, pd.NA, "x", 1.5])),
        lambda: numbers.astype(str).astype(object).where(numbers % 2 == 0, rng.choice([None, np.nan, pd.NA])),
        lambda: numbers.map(rng.choice([lambda i: [i], lambda i: (i,), lambda i: {"k": i}, Decimal])),
        lambda: times.dt.tz_localize(rng.choice([None, "UTC", dt.timezone(dt.timedelta(hours=2))])),
        lambda: times.dt.tz_localize("UTC").dt.tz_convert(zoneinfo.ZoneInfo("Europe/Paris")),
        lambda: times.dt.as_unit("s") - pd.Timestamp("2020"),
        lambda: times.dt.to_period("D"),
        lambda: times.dt.date,
    ]
    return rng.choice(kinds)()


def index(rng, n):
    kinds = [
        lambda: pd.RangeIndex(n),
        lambda: pd.RangeIndex(5, 5 + 2 * n, 2, name="step"),
        lambda: pd.date_range("2020", periods=n, freq=rng.choice(["D", "15min", "B"])),
        lambda: pd.timedelta_range(0, periods=n, freq="s"),
        lambda: pd.MultiIndex.from_product([range(n + 1), ["a"]], names=["i", None])[:n],
        lambda: pd.MultiIndex([["low", "high"], range(n)], [np.arange(n) % 2, np.arange(n)]),
        lambda: pd.Index(np.arange(n) // 2, name=("a", 1)),
        lambda: pd.CategoricalIndex(np.arange(n) % 2),
        lambda: pd.interval_range(0, periods=n),
    ]
    return rng.choice(kinds)()


def frame(rng):
    n = rows(rng)
    columns = [column(rng, n) for _ in range(rng.randrange(1, 4))]
    value = pd.concat(
        [*map(pd.DataFrame, columns), pd.DataFrame(np.ones((n, rng.choice([0, 5]))))],
        axis=1,
        ignore_index=True,
    )
    value.columns = rng.choice([index(rng, value.shape[1]), [f"c{i}" for i in range(value.shape[1])]])
    value.index = index(rng, n)
    value.attrs = rng.choice([{}, {"unit": "m", "shape": (1, 2)}])
    return rng.choice([value, value, value.iloc[:, 0], value.index, value.iloc[::2]])


def table(rng):
    n = rows(rng)
    value = pl.DataFrame({"a": range(n), "b": np.arange(n) / 3, "c": np.ones((n, 4))})
    kind = rng.choice(
        [pl.String, pl.UInt32, pl.Date, pl.Datetime("ms", "UTC"), pl.Decimal(12, 2), pl.Boolean]
    )
    value = value.with_columns(d=pl.col("a").cast(kind), e=pl.col("a").cast(pl.String).cast(pl.Categorical))
    arrow = value.to_arrow().replace_schema_metadata({"k": "v"})
    return rng.choice([value, value.sort("b"), value[1:], arrow, pa.concat_tables([arrow, arrow.slice(1)])])


def plain(rng, depth=0):
    leaves = [
        None,
        True,
        -0.0,
        float("nan"),
        2**70,
        "é",
        b"x",
        bytearray(2),
        1j,
        Fraction(1, 3),
        Decimal("1.10"),
    ]
    leaves += [range(1, 9, 2), slice(1), dt.datetime(2020, 1, 1, fold=1), np.float32(1), np.str_("a"), {3}]
    leaves += [
        pd.Timestamp("2020", tz="UTC").as_unit("s"),
        pd.Timedelta(1),
        pd.NaT,
        pd.NA,
        np.datetime64("NaT", "s"),
    ]
    if depth > 2 or rng.random() < 0.4:
        return rng.choice(leaves)
    items = [plain(rng, depth + 1) for _ in range(rng.randrange(4))]
    return rng.choice([items, tuple(items), dict(zip([2, "a", (1,)], items, strict=False))])


def facts(value):
    """Return what a program can observe about a value."""
    if isinstance(value, np.ndarray):
        flags = value.flags
        return value.dtype, value.shape, flags.c_contiguous, flags.f_contiguous, value.tobytes()
    if isinstance(value, Image.Image):
        return value.mode, value.size, value.info, value.getpalette(), value.tobytes()
    if isinstance(value, pd.Index):
        details = getattr(value, "freq", None), [list(level) for level in getattr(value, "levels", ())]
        return type(value), value.names, repr(value.dtype), details, repr(list(value[:9]))
    if isinstance(value, pd.Series):
        cells = repr(value.iloc[:9].tolist())
        return facts(value.index), repr(value.name), repr(value.dtype), value.attrs, cells
    if isinstance(value, pd.DataFrame):
        return facts(value.columns), [facts(value.iloc[:, i]) for i in range(value.shape[1])]
    if isinstance(value, pl.DataFrame):
        return value.schema, value.height, value.head(9).rows()
    if isinstance(value, pa.Table):
        return value.schema, value.schema.metadata, len(value), value.slice(0, 9).to_pylist()
    if type(value).__name__ == "Tensor":
        strides = [
            stride for stride, n in zip(value.stride(), value.shape, strict=True) if n > 1 and value.numel()
        ]
        cells = value.detach().flatten()[:: 1 + value.numel() // 99].tolist()
        return value.dtype, value.shape, strides, value.requires_grad, value.is_leaf, vars(value), cells
    return repr(value)


@pytest.mark.parametrize("make", [array, tensor, image, frame, table, plain])
def test_a_value_is_refused_or_arrives_as_pickle_delivers_it(make):
    n_compared = 0
    for seed in range(ROUNDS):
        value = make(random.Random(seed))
        try:
            got = delivered(value)
        except PackError:  # it is then pickled
            continue
        # The pickle of Pillow 13.1 changes the mode of a gray GIF, so an image must equal its original.
        expected = value if make is image else pickle.loads(pickle.dumps(value, 4))
        assert facts(got) == facts(expected), f"seed {seed}"
        assert getattr(got, "format", None) == getattr(value, "format", None) or make is not image
        n_compared += 1
    assert n_compared > ROUNDS // 4


def test_small_arrays_and_tensors_can_grow():
    torch = pytest.importorskip("torch")
    got = delivered([np.ones(3), np.ones((2, 3), order="F"), torch.ones(3)])
    got[0].resize(9, refcheck=False)
    got[1].resize(9, refcheck=False)
    got[2].resize_(9)
    assert list(map(len, got)) == [9, 9, 9]


def test_a_slice_of_a_tensor_is_sent_without_its_gaps():
    torch = pytest.importorskip("torch")
    sent = torch.arange(10_000.0).reshape(100, 100).t()[:3, :4]
    assert len(wire.pack(sent)) < 100
    assert (delivered(sent).stride(), delivered(sent).tolist()) == ((1, 3), sent.tolist())


def test_a_legacy_client_can_read_results():
    torch = pytest.importorskip("torch")
    fortran = np.asfortranarray(np.arange(6).reshape(2, 3))
    assert fields(wire.pack(fortran)[3:], 3, "an array")[2] == fortran.tobytes()
    with Dispatch(":memory:") as plane:
        q = SyncQueue("q", dispatch=plane)
        call = thunk(lambda: torch.ones(2, 3, requires_grad=True).t())
        new, old = q.submit(call), new_id()
        q.submit(envelope=replace(call.__envelope__(id=old), accepts=1).to_bytes(), id=old)
        assert run_worker(q, once=True) + run_worker(q, once=True) == 2
        assert q.result(new).requires_grad
        assert plane.result(old) == wire.pack(torch.ones(3, 2))
