"""However a line orders its names and numbers, a curve has the right values or is absent."""

from __future__ import annotations

import random

import pytest

from tests.unit.metrics.test_printed import A, B, loop, places, read, values


@pytest.mark.parametrize(
    "form",
    [
        "epoch {n}: {a} loss {b} acc",
        "{n} epoch {a} loss {b}% acc 00:12",
        "epoch {n}: {a} ± 0.1 loss {b} ± 0.2 acc",
        "epoch {n}: {a}=loss {b}=acc",
        "{a} loss {b} acc at epoch {n}",
        "epoch {n} loss, acc: {a} {b}",
        "epoch {n} loss, acc: tensor({a}) tensor({b})",
        "epoch {n} ['loss', 'acc'] [{a}, {b}]",
        "epoch {n} loss/acc: {a}/{b} (3s)",
        "epoch {n} loss/acc: {a}, {b}",
        "epoch, loss, acc: {n}, {a}, {b}",
        "loss and acc after epoch {n}: {a} and {b}",
        "epoch {n} loss {a} val_loss None acc {b}",
        # These only resemble the lines above.
        "epoch {n} 12.5 loss {a} acc {b}",
        "epoch {n} loss {a} acc {b} new best accuracy",
        "gpu 0 step {n} loss {a} acc {b} lr [0.1]",
        "epoch {n} cnn, loss: {a}, 300 samples, acc {b} (0.5)",
        "step {n} 5 ms / step - loss: {a} - 3s - acc: {b}",
    ],
)
def test_each_value_gets_its_own_name(form):
    assert values(loop(form)) == {"loss": A, "acc": B}
    assert places(loop(form))["loss"] == [1, 2, 3]


@pytest.mark.parametrize(
    "form",
    [
        "train and test loss: {a} {b}",
        "loss (train, test): {a}, {b}",
        "loss: {a} train {b} test",
        "| {a} train loss | {b} test loss",
    ],
)
def test_each_value_gets_its_own_data(form):
    assert values(loop("epoch {n} " + form)) == {"train_loss": A, "test_loss": B}


@pytest.mark.parametrize(
    "form",
    [
        "{a} loss {b} spread",
        "spread, loss: {a}, {b}",
        "loss, acc, f1: {a} {b}",
        "loss, acc: {a} {b} 0.5",
        "loss 1: {a} loss 2: {b}",
        "train/val loss/acc: {a}/{b} {b}/{a}",
        "loss {a} x 10^-{n}",
    ],
)
def test_an_unclear_line_gives_no_curve(form):
    assert values(loop("epoch {n}: " + form)) == {}


@pytest.mark.parametrize("sizes", [("900", "1k", "1.5M"), ("59s", "1m3s", "2h"), ("900 MB", "1 GB", "2 GB")])
@pytest.mark.parametrize("name", ["", "used ", "used="])
def test_a_changing_unit_does_not_split_the_next_curve(name, sizes):
    assert values(f"step {n} {name}{sizes[n]} loss {A[n]}" for n in range(3))["loss"] == A


STEPS = [500, 1000, 1500, 250_000, 1_500_000]
WRITTEN_STEPS = [
    ["500", "1k", "1.5k", "250k", "1.5M"],
    ["0.5K", "1.0K", "1.5K", "250.0K", "1,500.0K"],
    [f"{step:.1e}" for step in STEPS],
    *([f"{step:,}".replace(",", mark) for step in STEPS] for mark in ("", ",", "_", "'", "\u202f")),
]
STARTS = [
    "step {}: ",
    "Step {}/2M | ",
    "[iter {}] ",
    "step={}, ",
    "12:00:01 INFO step {} - ",
    "[{}/2M] ",
    "step {}\t",
]
ENDS = ["", ".", " (3s)", " | 300 img/s", " saved", ", time 3s", " in 3.5 seconds", " *", " lr=0.1"]
NAMES = [
    ["loss", "accuracy", "f1", "ppl"],
    ["train loss", "val loss", "val acc"],
    ["Train_MSE", "Test_MSE", "Test_R2"],
]


def random_style(draw, names):
    """Return a format with a field for each name, and whether it must give all curves."""
    field = draw.choice(["{}", "{:.4f}", "{:8.3f}", "{:.3e}", "tensor({})"])
    gaps = [" ", ", ", " | ", " / ", "; ", " and ", " - ", "\t"]
    gap = draw.choice(gaps)
    order = draw.choice(["name first", "value first", "lists"])
    if order == "name first":
        link = draw.choice([" ", ": ", "=", " = "])
        return gap.join(name + link + field for name in names), True
    if order == "value first":
        return gap.join(f"{field} {name}" for name in names), False
    brackets = draw.choice(["%s", "%s", "(%s)", "[%s]"])
    listed = draw.choice([gap, ", ", "/"]).join(names) + draw.choice([": ", " = ", " "])
    return listed + brackets % draw.choice([gap, " ", "/"]).join([field] * len(names)), False


@pytest.mark.slow
def test_random_styles_give_the_right_curves_or_none():
    n_complete = 0
    for seed in range(1000):
        draw = random.Random(seed)
        names = draw.sample(draw.choice(NAMES), draw.choice([2, 3]))
        style, is_usual = random_style(draw, names)
        form = draw.choice(STARTS) + style + draw.choice(ENDS)
        right = {
            name.lower().replace(" ", "_"): [n + k / 8 for k in range(1, 6)] for n, name in enumerate(names)
        }
        lines = [form.format(*row) for row in zip(draw.choice(WRITTEN_STEPS), *right.values())]
        curves = read(lines).curves
        found = {
            key: (each.places, each.points) for key, each in curves.items() if key not in ("lr", "time_s")
        }
        assert found == {key: (STEPS, right.get(key)) for key in (right if is_usual else found)}, lines
        n_complete += len(found) == len(right)
    assert n_complete > 900
