"""Torch tensors: exact, or refused with the fix."""

import pytest
from unit.wire.same import round_trip

from lakeshore.errors import PackError
from lakeshore.wire import pack, unpack


@pytest.mark.parametrize(
    "name", ["bfloat16", "float8_e4m3fn", "float8_e5m2", "float16", "complex64", "uint16", "bool"]
)
def test_a_tensor_keeps_its_dtype(name):
    torch = pytest.importorskip("torch")
    sent = torch.tensor([1.5, -2.0, 0.0]).to(getattr(torch, name))
    got = unpack(pack({"w": sent}))["w"]
    assert got.dtype == sent.dtype
    assert got.to(torch.complex64).tolist() == sent.to(torch.complex64).tolist()
    got.zero_()
    assert sent.to(torch.complex64).tolist()[0] != 0


@pytest.mark.parametrize(
    "make",
    [
        "torch.tensor(3)",
        "torch.tensor(3.5, dtype=torch.bfloat16)",
        "torch.tensor([True, False])",
        "torch.arange(6).reshape(2, 3).t()",
        "torch.ones(2, requires_grad=True)",
        "torch.ones(2, requires_grad=True) * 2",
        "torch.empty(0, 4)",
        "torch.tensor([1 + 2j]).conj()",
        "torch.tensor([1.0, -1.0])._neg_view()",
        "torch.arange(10)[::3]",
        "torch.ones(1).expand(3, 4)",
    ],
)
def test_tensors_of_every_layout_are_read_back(make):
    torch = pytest.importorskip("torch")
    sent = eval(make)
    got = round_trip([sent])[0]
    assert (got.dtype, got.shape, got.requires_grad) == (sent.dtype, sent.shape, sent.requires_grad)
    assert torch.equal(got, sent.detach())
    got.detach().zero_()


@pytest.mark.parametrize(
    ("make", "name"),
    [
        ("torch.nn.Parameter(torch.ones(2))", "Parameter.*detach"),
        ("torch.eye(2).to_sparse()", "to_dense"),
        ("torch.nn.Linear(1, 1)", "Linear.*state_dict"),
        ("torch.ones(2, device='meta')", "meta"),
        ("torch.quantize_per_tensor(torch.ones(2), 0.1, 0, torch.qint8)", "qint8"),
    ],
)
@pytest.mark.filterwarnings("ignore:torch.quantize_per_tensor")
def test_a_special_tensor_is_refused_with_the_fix(make, name):
    torch = pytest.importorskip("torch")
    with pytest.raises(PackError, match=name):
        pack({"w": eval(make, {"torch": torch})})


@pytest.mark.slow
def test_damaged_tensors_raise_only_errors():
    torch = pytest.importorskip("torch")
    data = pack(torch.arange(4.0))
    for n in range(len(data)):
        for byte in range(0, 256, 3):
            try:
                repr(unpack(data[:n] + bytes([byte]) + data[n + 1 :]))
            except ValueError:
                pass
