"""An unchanged fine-tuning notebook trains once, although its libraries behave differently the second time."""

# ruff: noqa: E501 - the cells are written as people write them

import pytest
from support.cells import RUN
from support.projects import project

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SETUP = """
import datasets, os
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

texts = datasets.load_dataset("csv", data_files="reviews.csv")["train"]
data = texts.map(lambda row: {"input_ids": [ord(c) % 50 for c in row["text"][:6]]}).train_test_split(0.25)
config = BertConfig(vocab_size=50, hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8)
model = BertForSequenceClassification(config)
"""
TRAIN = """
arguments = TrainingArguments("out", num_train_epochs=3, save_strategy="epoch", save_total_limit=1, report_to=[])
trainer = Trainer(model, arguments, train_dataset=data["train"])
trainer.train()
trainer.save_model("final")
token = os.urandom(8).hex()
"""


@pytest.mark.long
def test_a_cached_data_set_and_rotated_checkpoints_start_no_new_job(tmp_path):
    pytest.importorskip("datasets")
    with project(tmp_path) as start:
        (tmp_path / "project" / "reviews.csv").write_text("text,label\n" + "good film,1\nbad film,0\n" * 8)
        tokens = set()
        for _ in range(2):
            kernel = start(HF_HUB_OFFLINE="1", HOME=str(tmp_path), HF_HOME=str(tmp_path / ".cache"))
            kernel.ok(SETUP)
            seen = kernel.run(RUN + TRAIN)
            tokens.add(kernel.ok("token"))
            kernel.ok("trainer.save_model('out/best')")
            kernel.close()
    assert len(tokens) == 1, seen.text[-1000:]
