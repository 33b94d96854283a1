"""Metrics and progress in printed text: common formats, recorded logs of libraries, and false alarms."""

from __future__ import annotations

import io
import json
import math
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tqdm import tqdm

from lakeshore.metrics.capture import Capture
from lakeshore.metrics.curves import Curves
from lakeshore.metrics.recorder import Recorder
from lakeshore.metrics.reports import Reported

LOGS = Path(__file__).with_name("logs")


def read(*writes, last=True):
    """Return what a reader has after these texts or log items, with a report after each."""
    recorder, reported = Recorder(), Reported()
    for item in writes:
        item = {"stream": "stdout", "text": item} if isinstance(item, str) else item
        if "text" in item:
            recorder.text(item["stream"], item["text"])
        elif "text/html" in item["display"]:
            recorder.html(item.get("id"), item["display"]["text/html"])
        for report in recorder.take():
            reported.take(report)
    for report in recorder.take(last=last):
        reported.take(report)
    assert not recorder._is_broken
    return reported


def curves(*writes):
    found = read(*writes).curves.items()
    return {key: (curve.axis, list(zip(curve.places, curve.points))) for key, curve in found}


@pytest.mark.parametrize(
    ("line", "axis", "place", "values"),
    [
        ("epoch 3: loss=0.41 acc=0.93", "epoch", 3, {"loss": 0.41, "acc": 0.93}),
        ("val_loss: 0.2", "", 0, {"val_loss": 0.2}),
        ("{'loss': tensor(0.4, device='cuda:0'), 'name': 'a', 'step': 3}", "step", 3, {"loss": 0.4}),
        ('{"train/loss": 0.4, "val/acc": np.float64(0.3)}', "", 0, {"train/loss": 0.4, "val/acc": 0.3}),
        ("Train Epoch: 1 [640/60000 (1%)]\tLoss: 1.2", "step", 640, {"train_loss": 1.2}),
        ("Test set: loss: 0.04, Accuracy: 98/200 (49%)", "", 0, {"test_loss": 0.04, "test_accuracy": 49}),
        ("loss: 2.303  [   64/60000]", "step", 64, {"loss": 2.303}),
        ("[1,  2000] loss: 2.1", "step", 2000, {"loss": 2.1}),
        ("step 0: train loss 4.2, val loss 4.3", "step", 0, {"train_loss": 4.2, "val_loss": 4.3}),
        ("iter 10: loss 3.1, time 20.5ms", "iteration", 10, {"loss": 3.1, "time_ms": 20.5}),
        ("| epoch   1 |   200/ 2983 batches | lr 20.00 | ppl  9.5", "step", 200, {"lr": 20, "ppl": 9.5}),
        ("val Loss: 0.5 Acc: 0.7", "", 0, {"val_loss": 0.5, "val_acc": 0.7}),
        ("Epoch [1/5], Step [100/600], Loss: -4e-3", "step", 100, {"loss": -0.004}),
        ("Epoch 1, D loss: 0.4, G loss: 0.5", "epoch", 1, {"d_loss": 0.4, "g_loss": 0.5}),
        ("2024-01-05 12:00:00,123 test INFO epoch 2 loss=1 n=1,234", "epoch", 2, {"loss": 1, "n": 1234}),
        ("\x1b[32mMean squared error: 2548.07\x1b[0m", "", 0, {"mean_squared_error": 2548.07}),
        ("R^2: 0.5, top-1 accuracy: 70%", "", 0, {"r2": 0.5, "top-1_accuracy": 70}),
        ("sample 0f3a9c1e-77b2 loss=0.5", "", 0, {"loss": 0.5}),
        ("root:5 INFO epoch 0 loss 1.5", "epoch", 0, {"loss": 1.5}),
        ("{'train': {'acc': 0.5}, 'val': {'acc': 0.25}}", "", 0, {"train_acc": 0.5, "val_acc": 0.25}),
        ("Norm: 1, Avg. loss: 0.5", "", 0, {"avg_loss": 0.5}),
        ("Validation:\n  loss: 0.5\n  acc: 0.25", "", 0, {"validation_loss": 0.5, "validation_acc": 0.25}),
        ("F1 0.5", "", 0, {"f1": 0.5}),
        ("époque → loss=inf", "", 0, {"loss": math.inf}),
    ],
)
def test_a_line_gives_its_numbers(line, axis, place, values):
    assert curves(line) == {key: (axis, [(place, value)]) for key, value in values.items()}


@pytest.mark.parametrize(
    "line",
    [
        "2024-01-0# 12:00:0# started",
        "date: 2024-01-0#",
        "time: 1#:30:05",
        "torch version: 2.#",
        "numpy=1.2#.4 loss=0.#.1",
        "Saving ckpt/epoch=#-loss=0.4#.ckpt",
        "saved runs/lr=0.#/loss=0.#/model",
        "wrote to runs/loss=0.#",
        "C:\\runs\\loss=0.#",
        "https://example.org/?loss=0.#",
        "train.py:1#: UserWarning: loss=0.# is odd\n  loss = 0.#",
        "WARNING:root:step # has loss=0.#",
        '  File "a.py", line #, in f\n    loss = 0.#\nValueError: loss=0.#',
        "Linear(in_features=#, loss=0.#)",
        "Model(a=1,\n      gamma=0.#, missing=nan,\n      b=#)",
        "Error: 40#",
        "Processing file: #",
        "pid=# job_id=# seed=#",
        "learning_rate=0.1 batch_size=32",
        "Epoch #: val_loss improved from inf to 0.#, saving model to a.keras",
        "loss        0.#\naccuracy    #\ndtype: float64",
        '{\n  "precision": 16,\n  "target_accuracy": 0.9#\n}',
        "loss: #,41",
        "loss=0x7#",
    ],
)
def test_other_numbers_are_not_metrics(line):
    assert curves(*(line.replace("#", n) + "\n" for n in "123")) == {}


def test_an_unknown_name_becomes_a_curve_once_it_changes():
    assert curves("energy=3\n", "energy=3\n") == {}
    assert curves("energy=3\n", "energy=3\n", "energy=2\n") == {"energy": ("", [(0, 3), (1, 3), (2, 2)])}


def test_names_that_differ_only_in_digits_are_different_metrics():
    assert list(curves("loss_1=0.5\n", "loss_2=0.5\n")) == ["loss_1", "loss_2"]


def test_lines_with_different_labels_get_different_curves():
    lines = [
        f"[{name}] epoch {n} loss={n * k}\n" for n in (1, 2) for name, k in (("net18", 1), ("net34", 10))
    ]
    assert curves(*lines) == {
        "net18_loss": ("epoch", [(1, 1), (2, 2)]),
        "net34_loss": ("epoch", [(1, 10), (2, 20)]),
    }
    assert list(curves(*lines[::2])) == ["loss"]
    models = ["Logistic Regression: accuracy = 0.9\n", "SVM: accuracy = 0.8\n"]
    assert set(curves(*models)) == {"logistic_regression_accuracy", "svm_accuracy"}
    stopped = curves(
        "epoch 1 val_loss=0.5\n", "epoch 2 val_loss=0.8\n", "Early stopping. Best epoch: 1, val_loss: 0.5\n"
    )
    assert stopped["val_loss"] == ("epoch", [(1, 0.5), (2, 0.8)])
    folds = curves("Fold 1/2 accuracy: 0.5\n", "Fold 2/2 accuracy: 0.7\n", "Accuracy: 0.6 (+/- 0.1)\n")
    assert folds == {"fold_accuracy": ("", [(0, 0.7)]), "accuracy": ("", [(0, 0.6)])}
    days = [f"{day} Jan 5 23:59:59 INFO epoch {n} loss=1\n" for n, day in enumerate(("Mon", "Tue"))]
    assert list(curves(*days)) == ["loss"]


def test_the_steps_of_each_epoch_continue_to_the_right():
    lines = [f"epoch {epoch} step {step}/30 loss={epoch}\n" for epoch in (1, 2) for step in (10, 20)]
    assert curves(*lines) == {"loss": ("step", [(10, 1), (20, 1), (40, 2), (50, 2)])}


def test_a_counter_that_stands_still_is_not_the_axis():
    lines = [f"epoch {n // 3} loss={n}\n" for n in range(5)]
    assert curves(*lines) == {"loss": ("", [(n, n) for n in range(5)])}


def test_a_heading_numbers_the_lines_below_it():
    assert curves("Epoch 4\nloss: 0.5\nEpoch 5\nloss: 0.25\n") == {"loss": ("epoch", [(4, 0.5), (5, 0.25)])}


def test_one_name_on_two_axes_gives_two_curves():
    found = curves("step 9 loss=1\n", "epoch 1 loss=2\n", "epoch 2 loss=3\n")
    assert found == {"loss": ("step", [(9, 1)]), "epoch_loss": ("epoch", [(1, 2), (2, 3)])}


def bar(n, total, elapsed=10, **options):
    return "\r" + tqdm.format_meter(n, total, elapsed, **options)


def test_a_bar_gives_progress_remaining_time_and_its_postfix():
    reported = read(bar(1, 1000, 1000, prefix="fit", postfix="loss=0.5"), last=False)
    progress = reported.progress
    assert (progress.done, progress.total, progress.note, progress.is_captured) == (1, 1000, "fit", True)
    assert progress.left == pytest.approx(999_000, abs=600)
    assert reported.curves["loss"].points == [0.5]


def test_the_outer_bar_drives_the_progress_until_it_is_complete():
    outer, inner = bar(1, 5), f"\n{bar(70, 100)}\x1b[A"
    assert read(outer, inner, last=False).progress.fraction == 0.2
    assert read(outer, inner, bar(5, 5), last=False).progress is None
    assert read(bar(2e6, 8e6, unit_scale=True), last=False).progress.fraction == 0.25


@pytest.mark.parametrize(
    ("writes", "done"),
    [
        (["Epoch 3/10\n", bar(50, 100)], 2.5),
        (["Epoch 3/10\n", bar(100, 100), bar(1, 4)], 3),
        ([bar(25, 100, prefix="Epoch 3/10")], 2.25),
        ([bar(2, 10, prefix="Epoch 3/10")], 2),
        (["epoch 3/10 loss=1\n"], 3),
        ([bar(90, 100), "epoch 3/10 loss=1\n", bar(100, 100)], 3),
        ([bar(90, 100), "epoch 3/10 loss=1\n", bar(100, 100), bar(50, 100)], 3.5),
        (["epoch 0/10 loss=1\n", "epoch 1/10 loss=1\n"], 2),
    ],
)
def test_a_bar_is_a_part_of_an_epoch(writes, done):
    progress = read(*writes, last=False).progress
    assert (progress.done, progress.total) == (done, 10)


def test_a_number_that_was_cut_off_with_the_bar_is_dropped():
    line = bar(1, 2, postfix="acc=0.5, loss=1.25e-05").removesuffix("-05]")
    assert curves(line) == {"acc": ("step", [(1, 0.5)])}


def test_a_value_that_stays_the_same_in_a_postfix_is_a_plateau():
    found = curves(*(bar(n, 9, postfix=f"acc=0.5, loss={n}") for n in (1, 2, 2)))
    assert found == {"acc": ("step", [(1, 0.5), (2, 0.5)]), "loss": ("step", [(1, 1), (2, 2)])}


def test_a_plateau_reaches_the_end_of_its_bar():
    assert curves(*(bar(n, 9, postfix="acc=0.5") for n in range(1, 10))) == {
        "acc": ("step", [(1, 0.5), (9, 0.5)])
    }


def test_a_validation_bar_has_its_own_curve_and_steps():
    bars = [
        bar(n, 2, prefix=name, postfix=f"loss={n * k}")
        for name, k in (("Training", 1), ("Validating", 5))
        for n in (1, 2)
    ]
    assert curves(*bars) == {
        "loss": ("step", [(1, 1), (2, 2)]),
        "validation_loss": ("validation step", [(1, 5), (2, 10)]),
    }


def test_a_fast_loop_counts_the_values_of_its_postfix():
    file = io.StringIO()
    for epoch in range(2):
        steps = tqdm(range(3), file=file, mininterval=600, leave=False, ncols=200)
        for step in steps:
            steps.set_postfix(loss=3 * epoch + step)
    assert curves(file.getvalue()) == {"loss": ("step", [(n, n) for n in range(6)])}


KERAS = {"accuracy", "loss", "val_accuracy", "val_loss", "eval_accuracy", "eval_loss"}
SPEEDS = {
    f"{run}_{name}"
    for run in ("train", "eval")
    for name in ("runtime", "samples_per_second", "steps_per_second")
}
OTHER_KEYS = {
    "keras": KERAS,
    "keras_lines": KERAS,
    "lightgbm": {"best_valid_0_binary_logloss"},
    "lightning_tqdm": {"train_loss"},
    "optuna": {"best_value"},
    "tqdm": set(),
    "trainer": {"grad_norm", "learning_rate", "train_loss", *SPEEDS},
    "xgboost": set(),
}


def recorded(name):
    content = json.loads((LOGS / f"{name}.json").read_text())
    return content["log"], content["truth"]


@pytest.mark.parametrize("name", OTHER_KEYS)
def test_a_library_s_log_gives_the_values_that_it_returned_and_nothing_else(name):
    log, truth = recorded(name)
    found = curves(*log)
    assert found.keys() == truth.keys() | OTHER_KEYS[name]
    for key, values in truth.items():
        points = [y for x, y in found[key][1] if not name.startswith("keras") or x.is_integer()]
        assert points == pytest.approx(values, rel=0.005), key


@pytest.mark.parametrize("name", ["keras", "lightning_tqdm", "tqdm", "optuna"])
def test_it_does_not_matter_where_the_output_is_cut(name):
    log, _ = recorded(name)
    pieces = [
        {**item, "text": item["text"][n : n + 7]} for item in log for n in range(0, len(item["text"]), 7)
    ]
    assert curves(*pieces) == curves(*log)


def test_the_table_of_a_trainer_in_a_notebook_gives_curves():
    log, truth = recorded("trainer_notebook")
    found = read(*log).curves
    assert list(found) == ["training_loss", "validation_loss"]
    assert found["validation_loss"].places == [1, 2, 3]
    assert found["validation_loss"].points == pytest.approx(truth["eval_loss"], abs=1e-6)
    assert read(*log[: len(log) // 2], last=False).progress.total == 12


@pytest.mark.parametrize("name", ["lightgbm_silent", "lightning_rich"])
def test_a_log_without_metrics_gives_none(name):
    assert curves(*recorded(name)[0]) == {}


WORDS = [
    *(
        "epoch ",
        "step ",
        "loss",
        "Trial 1 finished with values: [",
        "best iteration is:",
        "tensor(",
        "nan",
        "inf",
    ),
    *("0", "1", "9" * 400, "1e999", "-1", "0.5", "1,000", "0,125", "٣", "²", "\ud800", "%|", "━ ", "1s - "),
    *(" [00:01<00:02, 1it/s", "<progress value='1' max='0'>", "<tr><th>Step<th>a<tr><td>", "<td>", "\x1b[A"),
    *("epoch  loss\n", "lr=", "train/val ", " (train)", " at ", "batch=", "best ", "INFO a:", " - 1s - "),
    *" \t\r\n\0\b/=:,()[]|'.",
]


@pytest.mark.slow
@settings(max_examples=200)
@given(st.lists(st.sampled_from(WORDS), max_size=25).map("".join))
def test_any_output_can_be_read(text):
    capture = Capture(Curves())
    for _ in range(3):
        capture.text("stdout", text)
        capture.html("id", text)
    capture.finish()
    capture.advance.take()
