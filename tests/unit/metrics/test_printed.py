"""Printed lines whose names, data or runs are easy to mistake, and the hint if they give no plot."""

from __future__ import annotations

import msgpack
import pytest

from lakeshore import Dispatch, SyncQueue, run_worker, thunk
from lakeshore.metrics.names import Goal, goal, quantity
from lakeshore.metrics.numbers import Points, add_numbers, thinned
from lakeshore.metrics.recorder import Recorder
from lakeshore.metrics.reports import HINTS, UNNAMED, UNRELATED, Reported


def read(lines):
    recorder, reported = Recorder(), Reported()
    for line in lines:
        recorder.text("stdout", f"{line}\n")
        for report in recorder.take():
            reported.take(report)
    assert not recorder._is_broken
    return reported


def values(lines):
    return {key: curve.points for key, curve in read(lines).curves.items()}


def places(lines):
    return {key: curve.places for key, curve in read(lines).curves.items()}


A, B = [0.875, 0.625, 0.375], [1.875, 1.625, 1.375]


def loop(*forms):
    return [form.format(n=n, a=a, b=b) for n, (a, b) in enumerate(zip(A, B), 1) for form in forms]


@pytest.mark.parametrize(
    ("form", "key"),
    [
        ("Loss after epoch {n}: {a}", "loss"),
        ("mean loss at step {n}00: {a}", "mean_loss"),
        ("Cost after {n}00 iterations = {a}", "cost"),
        ("epoch {n}: the loss is {a}", "loss"),
        ("In epoch {n}, the validation error was {a}.", "validation_error"),
        ("Training loss for epoch {n} is {a}", "training_loss"),
        ("Epoch {n} ended with a loss of {a}", "loss"),
        ("Loss (epoch {n}): {a}", "loss"),
        ("loss @ step {n}: {a}", "loss"),
        ("loss at step {n} {a}", "loss"),
        ("Loss value at {n}: {a}", "loss"),
        ("Accuracy on training set: {a}", "training_accuracy"),
        ("Accuracy on the test data after epoch {n}: {a}", "test_accuracy"),
        ("Accuracy of my model on 500 test samples: {a} %", "test_accuracy"),
        ("accuracy (validation): {a}", "validation_accuracy"),
        ("epoch {n} loss: {a} for 3 batches", "loss"),
        ("12:00:01 | INFO | study:fit:41 - epoch {n} loss={a}", "loss"),
        ("12:00:01 | INFO     | __main__:train:4{n} - epoch {n} loss={a}", "loss"),
        ("INFO [trainer:4{n}] epoch {n} loss={a}", "loss"),
        ("INFO loss:{a} - epoch {n}", "loss"),
        ("batch=32 epoch {n} loss={a}", "loss"),
        ("{n} {a}", "value"),
        ("{n}00 tensor({a}, grad_fn=<MseLossBackward0>)", "value"),
        ("Epoch {n}: {a}", "value"),
        ("Loss at the end of epoch {n}: {a}", "loss"),
        ("Average loss over the last 50 steps: {a}", "average_loss"),
        ("Epoch {n}: the loss is now {a}", "loss"),
        ("[fit:41] epoch {n} loss={a}", "loss"),
        ("epoch {n} loss {a} | val {b}", "loss"),
        ("epoch {n} loss {a} (val {b})", "loss"),
        ("Loss :     {a}", "loss"),
        ("Best reward so far: {a}", "best_reward"),
        ("epoch: 0, batch index: {n}0, loss {a}", "loss"),
        ("For Epoch = 1, Batch Number = {n}00, Loss = {a}", "loss"),
        ("iteration: {n} of max_iter: 40, perplexity: {a}", "perplexity"),
        ("epoch=1, i={n}00, loss={a}", "loss"),
    ],
)
def test_a_name_need_not_be_next_to_its_value(form, key):
    assert values(loop(form)) == {key: A}


@pytest.mark.parametrize(
    "forms",
    [
        ["train/val loss: {a}/{b}"],
        ["train loss/val loss: {a}/{b}"],
        ["epoch {n} loss (train / val) = {a} / {b}"],
        ["epoch {n} train_loss/val_loss {a}/{b}"],
        ["epoch {n} loss: {a} (train), {b} (val)"],
        ["epoch {n} loss={a} (train) loss={b} (val)"],
        ["epoch {n} [train] loss={a} [val] loss={b}"],
        ["epoch {n} loss={a} (train)", "epoch {n} loss={b} (val)"],
        ["epoch {n} loss={a} [train]", "epoch {n} loss={b} [val]"],
        ["epoch {n} loss {a} on the train set", "epoch {n} loss {b} on the val set"],
        ["[Epoch {n}-TRAIN] loss={a}", "[Epoch {n}-VAL] loss={b}"],
        ["epoch {n} loss={a} train", "epoch {n} loss={b} val"],
        ["epoch={n} loss={a} split=train", "epoch={n} loss={b} split=val"],
        ["{{'epoch': {n}, 'loss': {a}, 'phase': 'train'}}", "{{'epoch': {n}, 'loss': {b}, 'phase': 'val'}}"],
        ["Epoch {n}", "train phase", "loss: {a}", "val phase", "loss: {b}"],
    ],
)
def test_training_and_validation_get_their_own_curves(forms):
    assert values(loop(*forms)) == {"train_loss": A, "val_loss": B}


def test_an_unknown_name_is_kept_apart_by_the_data_of_its_line():
    found = values(loop("epoch {n} train | top-5: {a}", "epoch {n} test | top-5: {b}"))
    assert found == {"train_top-5": A, "test_top-5": B}
    assert values(loop("train | top-5: {a}", "test | top-5: {b}")) == found


@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("epoch  train_loss  val_loss", "  {n}   {a}   {b}"),
        ("epoch train_loss val_loss time", "{n} {a} {b} 00:12"),
        ("Epoch\tTrain Loss\tVal Loss", "{n}/3\t{a}\t{b}"),
        ("| Step | Train Loss | Val Loss |", "| {n} | {a} | {b} |"),
        ("epoch train_loss val_loss", "{n} {a} {b} (00:12)"),
        ("epoch train loss val loss", "{n} {a} {b}"),
        ("epoch,train_loss,val_loss", "{n},{a},{b}"),
        ("epoch  train_loss  cp  val_loss", "{n}  \x1b[36m{a}\x1b[0m  +  {b}"),
    ],
)
def test_a_table_gives_a_curve_for_each_column(header, row):
    lines = [header, "-----  -----", *loop(row, "saved the model"), "id  size  score", "4  0.5  0.5"]
    assert values(lines) == {"train_loss": A, "val_loss": B}
    assert places(lines)["val_loss"] == [1, 2, 3]


@pytest.mark.parametrize(
    ("forms", "expected"),
    [
        (["epoch {n} gen/disc loss: {a}/{b}"], {"gen_loss": A, "disc_loss": B}),
        (["epoch {n} loss(acc): {a}({b}%)"], {"loss": A, "acc": B}),
        (
            ["epoch {n} loss={a} time={a}", "acc={b} time={b}"],
            {"loss": A, "loss_time": A, "acc": B, "acc_time": B},
        ),
        (["epoch {n} loss={a} (gen)", "epoch {n} loss={b} (disc)"], {"gen_loss": A, "disc_loss": B}),
        (["epoch {n} loss={a}", "loss={b} acc={a}"], {"loss": A, "loss (line=2)": B, "acc": A}),
        (["loss={a}", "loss={b} acc={a}"], {"loss": A, "loss (line=2)": B, "acc": A}),
        (["Epoch {n}/3", "5/5 [==] - ETA: 0s - loss: {b} - 0s 1ms/step - loss: {a}"], {"loss": A}),
        (["Test Error:", " acc: {a}"], {"test_acc": A}),
        (
            [
                "Round {n}: 100%|##| 9/9 [00:01<00:00, 9it/s, acc={a}]",
                "Round {n}: 100%|##| 2/2 [00:01<00:00, 2it/s, acc={b}]",
            ],
            {"acc": A, "acc (bar=2)": B},
        ),
        (["Epoch {n}/3", "5/5 - 1s - loss: {a}   - ETA: 0s - loss: {b}"], {"loss": A}),
        (
            ["Epoch {n}/3", "2/2 [==] - 0s - loss: {b}", " - 9s - loss: {a} - val_loss: {b}"],
            {"loss": A, "val_loss": B},
        ),
    ],
)
def test_numbers_that_share_a_name_are_kept_apart(forms, expected):
    assert values(loop(*forms)) == expected


@pytest.mark.parametrize(
    "lines",
    [
        loop("epoch {n} loss={a}", "epoch {n} loss={a}"),
        loop("loss: {a}", "epoch {n} loss={a}"),
        loop("epoch {n} loss={a}", "loss: {a}"),
    ],
)
def test_a_value_that_is_printed_twice_counts_once(lines):
    assert values(lines) == {"loss": A}


@pytest.mark.parametrize("form", ["loss: {value}", "epoch {epoch} loss: {value}"])
@pytest.mark.parametrize("levels", [(1, 2), (1, 3, 2), (4, 3, 2, 1)])
def test_values_that_take_turns_give_no_curve(form, levels):
    turns = [(epoch, level + 1 / (epoch + 4)) for epoch in range(30) for level in levels]
    numbers = [value for _, value in turns]
    assert values(form.format(epoch=epoch, value=value) for epoch, value in turns) == {"loss": numbers[-1:]}
    assert values(f"step {n} loss: {value}" for n, value in enumerate(numbers)) == {"loss": numbers}


@pytest.mark.parametrize("form", ["epoch {n} loss={a}", "loss={a} acc={b}"])
def test_a_value_before_a_loop_does_not_keep_its_name(form):
    found = values(["loss: 2.5", *loop(form)])
    assert (found["loss"], found.keys() - {"acc"}) == (A, {"loss"})


def test_an_appended_run_is_not_joined_to_the_one_before():
    training = loop("epoch {n} batch 0 loss={a}", "epoch {n} batch 5 loss={b}")
    appended = ["load epoch 2", "epoch 2 batch 0 loss=0.5", "epoch 3 batch 0 loss=0.25"]
    assert places(training + appended) == {"loss": [0, 5, 10, 15, 20, 25, 0, 5]}
    lines = ["epoch 1", "epoch 2 loss=0.9", "epoch 1", "epoch 2 loss=0.8", "epoch 3 loss=0.7"]
    assert values(lines) == {"loss": [0.8, 0.7]}


def test_the_scores_of_two_epochs_are_not_put_at_one_step():
    assert places(loop("Epoch {n}", "batch 9 loss={a}", "acc={b}")[:6])["acc"] == [0, 1]


def test_a_trial_that_finishes_late_does_not_begin_a_new_line():
    lines = [f"trial {n} score={n}" for n in (1, 3, 2, 40, 1, 2)]
    assert places(lines) == {"score": [1, 3, 3, 40, 1, 2]}


def test_a_column_may_name_the_data():
    lines = ["epoch phase loss", *loop("{n} train {a}", "{n} val {b}")]
    assert values(lines) == {"train_loss": A, "val_loss": B}


@pytest.mark.parametrize(
    "lines",
    [
        ["settings: batch=32, patience=5, workers=2", "settings: batch=64, patience=3, workers=4"],
        ["batch=32, patience=5, workers=2", "batch=64, patience=3, workers=4"],
        ["{'epoch': 10, 'step': 2, 'mosaic': 1.0, 'box': 7.5}"],
        ["settings: batch=32, focal_loss=1.5, workers=2"],
        ["lr=0.1", "lr=0.01", "lr=0.001"],
        ["   precision  recall", *loop("{n}   {a}   {b}")],
        ["7 0.25", "2 0.5", "9 0.125", "3 0.75"],
        loop("Accuracy for class {n}: {a}"),
        loop("val loss improved: {b} -> {a}"),
        loop("Copying files: {n}0% ({n}/10)"),
        loop("train/loss: {a}/{b}"),
    ],
)
def test_settings_and_data_are_not_metrics(lines):
    assert values(lines) == {}


@pytest.mark.parametrize(
    "forms",
    [
        ["Fitting {name}", "accuracy: {value}"],
        ["=== {name} ===", "took a while", "accuracy: {value}", ""],
        ["Model: {name}", "-----", "accuracy: {value}"],
        ["accuracy: {value} ({name})"],
        ["accuracy={value} model={name}"],
        ["Accuracy of {name}: {value}"],
    ],
)
def test_the_scores_of_different_models_are_not_joined(forms):
    scores = {"tree": 0.7, "forest": 0.8, "svm": 0.9}
    lines = [form.format(name=name, value=value) for name, value in scores.items() for form in forms]
    assert values(lines) == {f"{name}_accuracy": [value] for name, value in scores.items()}


@pytest.mark.parametrize(
    "forms",
    [
        ["k = {n}, accuracy = {a}"],
        ["Fold {n}", "accuracy: {a}"],
        ["max_depth={n}", "accuracy: {a}"],
        ["Classifier {n} has", "accuracy: {a}"],
        ["5/5 [=====] - 0s 9ms/step - accuracy: {a}"],
        ["epoch 1", "epoch 2", "accuracy: {a}"],
    ],
)
def test_of_the_scores_of_different_settings_only_the_latest_is_kept(forms):
    assert values(loop(*forms)) == {"accuracy": A[-1:]}


def test_remarks_within_a_loop_do_not_split_its_curve():
    assert values(["Starting", "loss: 0.9", "Saved the model", "loss: 0.8", "Slowing down", "loss: 0.7"]) == {
        "loss": [0.9, 0.8, 0.7]
    }
    assert values(["epoch 1 loss=0.9 (improved)", "epoch 2 loss=1.0"]) == {"loss": [0.9, 1.0]}
    lines = loop("Epoch {n}", "loss: {a}", "best so far: {b} at epoch 1")
    assert places(lines)["loss"] == [1, 2, 3]
    assert places(loop("Epoch {n}", "mean of a batch {b}", "loss: {a}")) == {"loss": [1, 2, 3]}


@pytest.mark.parametrize(
    ("forms", "one_run"),
    [
        (["epoch {n} loss={a}"], [1, 2, 3]),
        (["Epoch {n}/3", "loss={a}"], [1, 2, 3]),
        (["iteration {n} loss={a}"], [1, 2, 3]),
        (["epoch {n} batch 1/2 loss={a}", "epoch {n} batch 2/2 loss={a}"], [1, 2, 3, 4, 5, 6]),
        (["step {n}0 loss={a}", "epoch {n} ended"], [10, 20, 30]),
        (["epoch {n} loss={a}", "epoch {n} loss={a}1", "epoch {n} loss={a}2"], list(range(9))),
        (["Epoch {n}/3", "5/5 - 0s - loss: {a}"], [1, 2, 3]),
        (["Epoch {n}: 100%|##| 5/5 [00:01<00:00, 5it/s, loss={a}]"], [5, 10, 15]),
    ],
)
def test_each_training_begins_a_new_line(forms, one_run):
    assert places(loop(*forms) * 3) == {"loss": one_run * 3}


def test_the_settings_before_a_counter_name_its_run():
    lines = [line for lr in (0.1, 0.01) for line in loop(f"lr={lr} epoch {{n}} loss={{a}}")]
    assert places(lines) == {"loss (lr=0.1)": [1, 2, 3], "loss (lr=0.01)": [1, 2, 3]}
    assert (quantity("val_loss (lr=0.1)"), goal("loss (weight_decay=0.1)")) == ("loss", Goal.LOWER)
    assert values(lines[:3]) == {"loss": A}
    assert values(loop("lr={b} epoch {n} loss={a}"))["loss"] == A


def test_a_yielded_epoch_that_goes_back_begins_a_new_line():
    metrics = {}
    for index in range(4):
        add_numbers(metrics, {"epoch": index % 2, "loss": index}, index, "")
    assert (metrics["loss"].axis, metrics["loss"].places) == ("epoch", [0, 1, 0, 1])


def test_downsampling_keeps_both_ends_of_each_line():
    kept = thinned(Points(list(range(1000)) * 3, [n % 7 for n in range(3000)], {}), 32).places
    assert len(kept) <= 32
    assert (kept.count(0), kept.count(999)) == (3, 3)


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (loop("{a}"), UNNAMED),
        (loop("now at {a} and {b}"), UNNAMED),
        (loop("fold {n} accuracy: {a}"), UNRELATED),
        (loop("epoch {n} loss={a}", "took {b} seconds"), None),
        ([*loop("{a}"), *loop("epoch {n} loss={a}")], None),
        (loop("{n}    {a}"), None),
        (loop("item {n}"), None),
        (["accuracy: 0.5"], None),
    ],
)
def test_a_loop_that_gives_no_plot_gets_a_hint(lines, reason):
    assert read(lines).hint == HINTS.get(reason)


def test_a_resumed_job_reads_on_as_if_it_had_not_stopped():
    lines = [
        *("Fitting tree", "accuracy: 0.5", "Fitting forest", "accuracy: 0.75"),
        *("epoch  loss", *loop("{n}  {a}")),
        *loop("epoch {n} batch 1/2 error={a}", "epoch {n} batch 2/2 error={b}") * 2,
        *loop("mae={a}", "mae={b} mse={a}"),
    ]
    for stop in range(2, len(lines)):
        first, second, reported = Recorder(), Recorder(), Reported()
        first.text("stdout", "\n".join(lines[:stop]) + "\n")
        state = msgpack.unpackb(msgpack.packb(first.state()))
        second.restore(first.take(mark=first.mark(1)), 1)
        second.restore_state(state)
        second.text("stdout", "\n".join(lines[stop:]) + "\n")
        for report in second.take():
            reported.take(report)
        assert {key: curve.places for key, curve in reported.curves.items()} == places(lines), stop


def test_the_state_of_an_earlier_release_is_restored():
    first, second = Recorder(), Recorder()
    first.text("stdout", "epoch 4\n")
    state = first.state()
    del state["capture"]["runs"]
    for name in ("has_summaries", "moves", "headers", "n_since_row", "subjects"):
        del state["capture"]["streams"]["stdout"][name]
    second.restore_state(state)
    second.text("stdout", "loss: 0.5\n")
    assert second.take()[-1]["latest"] == [["loss", "epoch", 4, 0.5]]


def say(lines):
    for line in lines:
        print(line)


def test_the_table_of_a_job_has_its_scores_and_not_its_settings():
    lines = ["settings: batch=32, patience=5", *loop("epoch {n} loss={a} (train)", "Loss on test set: {b}")]
    q = SyncQueue("printed", dispatch=Dispatch(":memory:"))
    job = q.submit(thunk(say, lines))
    run_worker(q, once=True)
    row = q.table(job).iloc[0]
    assert (row["train_loss"], row["test_loss"]) == (0.375, 1.375)
    assert "patience" not in row
