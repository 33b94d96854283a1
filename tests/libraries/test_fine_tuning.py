"""A fine-tuning notebook whose cells all run as jobs, with the stand-in GPU on a remote worker."""

import shutil

import pytest
from support.far_plane import FarPlane
from support.projects import project
from support.standins import STANDINS

IMPORTS = """
import torch, standin
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed
"""
CELLS = [
    "set_seed(0)\ndevice = 'gpu' if torch.accelerator.is_available() else 'cpu'",
    "model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=32, n_head=2))\nmodel.to(device)",
    "rows = [{'input_ids': [n, n + 1, n + 2], 'labels': [n, n + 1, n + 2]} for n in range(4)]",
    """args = TrainingArguments(
        'out', bf16=True, max_steps=2, per_device_train_batch_size=2, save_strategy='no', report_to=[],
        dataloader_pin_memory=False, optim='adamw_torch', learning_rate=0.01,
    )""",
    "trainer = Trainer(model, args, train_dataset=rows, eval_dataset=rows)",
    "before = trainer.evaluate()['eval_loss']",
    "trainer.train()",
    "after = trainer.evaluate()['eval_loss']",
]
GENERATE = """
prompt = torch.tensor([[1, 2]]).to(device)
model.generate(prompt, max_new_tokens=3, do_sample=False, pad_token_id=0).tolist(), model.device.type
"""
RUN = "%%lakeshore run q --allow-pickled\n"
WEIGHT_BYTES = 50257 * 32 * 4


@pytest.mark.long
def test_the_weights_cross_the_link_only_for_a_local_cell(tmp_path):
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    far = FarPlane(tmp_path / "far")
    try:
        with project(tmp_path) as start:
            shutil.copy(STANDINS / "standin.py", tmp_path / "project")
            kernel = start(LAKESHORE_URL=far.url, LAKESHORE_LARGE_VARIABLE="2M", HF_HUB_OFFLINE="1")
            kernel.ok(*(RUN + cell for cell in (IMPORTS, *CELLS)))
            generated = kernel.ok(RUN + GENERATE)
            assert generated.endswith("'gpu')")
            assert kernel.ok("after < before, device") == "(True, 'gpu')"

            far.kill_workers()
            assert kernel.ok(RUN + GENERATE) == generated
            assert kernel.ok(RUN + "trainer.evaluate()['eval_loss'] == after") == "True"
            assert far.n_bytes < WEIGHT_BYTES / 2

            assert kernel.ok("model.device.type, trainer.model is model") == "('cpu', True)"
            assert far.n_bytes > WEIGHT_BYTES
            assert kernel.ok(RUN + GENERATE) == generated
    finally:
        far.close()
