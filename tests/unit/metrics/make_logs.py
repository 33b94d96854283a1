"""Record the logs in ``logs/`` by running real libraries as jobs, and print the curves that each job got.

    pip install keras lightning transformers accelerate xgboost lightgbm optuna
    python tests/unit/metrics/make_logs.py [NAME...]

A file has the job's log items, and the values that the library itself returned as `truth`.
"""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
from pathlib import Path

import nbformat.v4

from lakeshore import Dispatch, SyncQueue, notebook_job, run_worker, thunk, wire
from lakeshore.operations.metrics import JobMetrics

DATA = """
import numpy as np
x = np.random.default_rng(0).normal(size=(96, 4)).astype("float32")
y = (x[:, 0] + x[:, 1] * x[:, 2] > 0).astype("int64")
"""
KERAS = """
import keras
keras.utils.set_random_seed(0)
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, activation="softmax")])
model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])
model.summary()
save = keras.callbacks.ModelCheckpoint("epoch={epoch}-loss={val_loss:.2f}.keras",
    save_best_only=True, verbose=1)
truth = model.fit(x, y, epochs=3, validation_split=0.3, callbacks=[save], verbose=VERBOSE).history
model.evaluate(x, y)
model.predict(x)
"""
LIGHTNING = """
import lightning as L, torch
from lightning.pytorch import callbacks
L.seed_everything(0)
truth = {"val_loss": []}
class Net(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 2)
    def training_step(self, batch, n):
        loss = torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1])
        self.log("train_loss", loss, prog_bar=SHOWN)
        return loss
    def validation_step(self, batch, n):
        self.log("val_loss", torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1]),
            prog_bar=SHOWN)
    def on_train_epoch_end(self):
        truth["val_loss"].append(self.trainer.callback_metrics["val_loss"].item())
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.3)
data = torch.utils.data.DataLoader(list(zip(x, y)), batch_size=24)
L.Trainer(max_epochs=3, log_every_n_steps=2, callbacks=[callbacks.BAR()]).fit(Net(), data, data)
"""
TRAINER = """
import transformers as T
T.set_seed(0)
config = T.BertConfig(vocab_size=9, hidden_size=8, num_hidden_layers=1, num_attention_heads=1,
    intermediate_size=8)
data = [{"input_ids": (abs(row) * 2).astype("int64").tolist(), "labels": int(label)}
    for row, label in zip(x, y)]
options = T.TrainingArguments(
    "out", num_train_epochs=3, per_device_train_batch_size=24, per_device_eval_batch_size=48, logging_steps=2,
    eval_strategy="epoch", learning_rate=0.03, report_to=[], save_strategy="no",
)
trainer = T.Trainer(T.BertForSequenceClassification(config), options, train_dataset=data, eval_dataset=data)
trainer.train()
truth = {key: [row[key] for row in trainer.state.log_history if key in row] for key in ("loss", "eval_loss")}
"""
XGBOOST = """
import xgboost
model = xgboost.XGBClassifier(n_estimators=5, eval_metric=["logloss", "auc"], n_jobs=1,
    use_label_encoder=False)
model.fit(x[:64], y[:64], eval_set=[(x[:64], y[:64]), (x[64:], y[64:])])
print(xgboost.__version__, model)
truth = {f"{data}-{key}": values
    for data, each in model.evals_result().items() for key, values in each.items()}
"""
LIGHTGBM = """
import lightgbm
model = lightgbm.LGBMClassifier(n_estimators=9, min_child_samples=3, learning_rate=0.6, n_jobs=1)
model.fit(x[:64], y[:64], eval_set=[(x[64:], y[64:])], callbacks=CALLBACKS)
truth = {"valid_0_binary_logloss": model.evals_result_["valid_0"]["binary_logloss"]}
"""
OPTUNA = """
import optuna
study = optuna.create_study(sampler=optuna.samplers.RandomSampler(0))
study.optimize(lambda trial: (trial.suggest_float("lr", 0, 1) - 0.3) ** 2, n_trials=5, show_progress_bar=True)
truth = {"value": [trial.value for trial in study.trials]}
"""
TQDM = """
import time
from tqdm.auto import tqdm
truth = {"loss": []}
for epoch in tqdm(range(3), desc="epochs"):
    bar = tqdm(range(4), leave=False)
    for step in bar:
        truth["loss"].append(1 / (1 + len(truth["loss"])))
        bar.set_postfix(loss=truth["loss"][-1])
        time.sleep(0.04)
"""
CASES = {
    "keras": KERAS.replace("VERBOSE", "1"),
    "keras_lines": KERAS.replace("VERBOSE", "2"),
    "lightning_tqdm": LIGHTNING.replace("SHOWN", "True").replace("BAR", "TQDMProgressBar"),
    "lightning_rich": LIGHTNING.replace("SHOWN", "False").replace("BAR", "RichProgressBar"),
    "trainer": TRAINER,
    "trainer_notebook": TRAINER,
    "xgboost": XGBOOST,
    "lightgbm": LIGHTGBM.replace("CALLBACKS", "[lightgbm.log_evaluation(), lightgbm.early_stopping(2)]"),
    "lightgbm_silent": LIGHTGBM.replace("CALLBACKS", "[]"),
    "optuna": OPTUNA,
    "tqdm": TQDM,
}
END = "\nimport json\nwith open('truth.json', 'w') as file:\n    json.dump(truth, file)\n"


def record(name: str, queue: SyncQueue) -> str:
    code = DATA + CASES[name] + END
    if name.endswith("_notebook"):
        nbformat.write(nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code)]), "case.ipynb")
        return queue.submit(notebook_job("case.ipynb"))
    return queue.submit(thunk(lambda: exec(code, {"__name__": "case"})))


def main(names: list[str]) -> None:
    logs = Path(__file__).absolute().with_name("logs")
    os.environ["KERAS_BACKEND"] = "torch"
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        queue = SyncQueue("logs", dispatch=Dispatch(Path(folder, "store.sqlite")))
        for name in names or CASES:
            id = record(name, queue)
            run_worker(queue, once=True, isolation="process")
            queue.result(id)
            items = [wire.Frame.from_bytes(frame).body for _, frame in queue.plane.journal_read(f"{id}.log")]
            text = json.dumps({"truth": json.loads(Path("truth.json").read_text()), "log": items}, indent=0)
            text = re.sub(r"/[\w./-]+/site-packages", "/env/site-packages", text).replace(folder, "/project")
            text = re.sub(r"srun python .*? \.\.\.", "srun python ...", text)  # it has this machine's paths
            text = re.sub(r"https://[\w.]+/project/", "https://example.org/project/", text)
            (logs / f"{name}.json").write_text(f"{text}\n")
            print(name)
            metrics = JobMetrics(queue.plane, id)
            metrics.poll()
            for key, curve in metrics.curves.items():
                points = " ".join(f"{x:g}:{y:.3g}" for x, y in zip(curve.places, curve.points, strict=True))
                print(f"  {key} by {curve.axis or 'index'}: {points}")


if __name__ == "__main__":
    main(sys.argv[1:])
