"""A fine-tuning is swept into one directory, edited, compared and repeated on the user's machine."""

import pytest
from support.editable import Editable, write
from support.processes import stop_workers

SUBMIT = "%%lakeshore submit gpu -q"
TRAIN = """\
import torch, yaml
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments, set_seed
def fit(lr):
    with open("../configs/base.yaml") as file:
        set_seed(yaml.safe_load(file)["seed"])
    rows = [{"input_ids": torch.tensor([n, n + 1]), "labels": n % 2} for n in range(8)]
    sizes = dict(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
    model = BertForSequenceClassification(BertConfig(vocab_size=10, **sizes))
    arguments = TrainingArguments(
        "out", learning_rate=lr, num_train_epochs=4, use_cpu=True, report_to=[], eval_strategy="epoch",
        save_strategy="epoch", save_total_limit=1, load_best_model_at_end=True,
    )
    trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=rows)
    trainer.train()
    trainer.save_model("final")
    return {"loss": trainer.evaluate()["eval_loss"], "best": trainer.state.best_metric}
"""
SAVED = """
from transformers import BertForSequenceClassification
BertForSequenceClassification.from_pretrained("final").classifier.weight.sum().item()
"""


@pytest.mark.long
def test_a_fine_tuning_is_swept_edited_compared_and_repeated(home, tmp_path):
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    editable, project = Editable(tmp_path), tmp_path / "repo"
    editable.write("train.py", TRAIN)
    write(project / "pyproject.toml", "")
    write(project / "configs/base.yaml", "seed: 0\n")
    (project / "notebooks").mkdir()

    def result(name):
        return kernel.literal(f"%lakeshore result {name} --timeout 400")

    def saved_by(name):
        return kernel.literal(f"%lakeshore fetch {name}", SAVED)

    try:
        with editable.kernel(project / "notebooks", home) as kernel:
            kernel.ok("%lakeshore worker start gpu --workers 2", "import importlib, lab.train")
            kernel.ok(f"{SUBMIT}\nsweep = [lab.train.fit(lr) for lr in (0.1, 0.01)]", "first, second = sweep")
            write(project / "configs/base.yaml", "seed: 7\n")
            editable.write("train.py", TRAIN.replace("epochs=4", "epochs=5"))
            before = result("sweep")
            kernel.ok("importlib.reload(lab.train)", f"{SUBMIT}\nafter = lab.train.fit(0.1)")
            results = [*before, result("after")]
            assert len({each["loss"] for each in results}) == 3
            assert all(each["loss"] == each["best"] for each in results)  # each has reloaded its own

            comparison = kernel.run("%lakeshore compare first after --text").text
            assert "seed: 7" in comparison and "epochs=5" in comparison and ".json" not in comparison
            assert "torch" in kernel.run("%lakeshore show first").text
            kernel.ok("again = %lakeshore rerun sweep --text", "repeated = again[0]")
            assert result("again") == before
            assert saved_by("first") == saved_by("repeated") != saved_by("second")
    finally:
        stop_workers(home)
