"""Experiment trackers get one run for each job of a sweep."""

import ast
import importlib.util

import pytest
from support.projects import project
from support.sweeping import start_sweep

pytestmark = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ["mlflow", "alembic", "lightning"])),
    reason="needs libraries that `python3 tasks.py test all` installs",
)

MLFLOW = """
mlflow.set_tracking_uri(uri)
mlflow.set_experiment('rates')
with mlflow.start_run():
    mlflow.log_param('lr', lr)
    Path('best.pt').write_text(str(lr))
    mlflow.log_artifact('best.pt')
"""
LIGHTNING = """
import lightning, torch
class Model(lightning.LightningModule):
    def __init__(self, lr):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, batch):
        return self.layer(batch).sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.hparams.lr)
for logger in (None, lightning.pytorch.loggers.CSVLogger('csv')):
    trainer = lightning.Trainer(max_epochs=1, accelerator='cpu', logger=logger)
    trainer.fit(Model(lr), torch.utils.data.DataLoader(torch.ones(2, 1)))
"""


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    with project(tmp_path_factory.mktemp("trackers")) as start:
        allocation = {"SLURM_JOB_ID": "77", "SLURM_JOB_NAME": "train", "SLURM_NTASKS": "1"}
        yield start(MLFLOW_DISABLE_TELEMETRY="true", MLFLOW_ALLOW_FILE_STORE="true", **allocation)


def sweep(kernel, folder, before, cell):
    kernel.ok("%reset -f", f"%cd {folder}", before)
    ids = start_sweep(kernel, f"lr = 1\n{cell}", "lr", [1, 2, 3])
    kernel.ok("%lakeshore wait _lakeshore", f"%lakeshore load {ids[1]}")


@pytest.mark.variants("file:./mlruns")
@pytest.mark.parametrize("uri", ["sqlite:///mlflow.db", "file:./mlruns"])
def test_mlflow_has_all_runs_with_their_artifacts(kernel, tmp_path, uri):
    sweep(kernel, tmp_path, f"import mlflow\nfrom pathlib import Path\nuri = {uri!r}", MLFLOW)
    kernel.ok("mlflow.set_tracking_uri(uri)\nruns = mlflow.search_runs(experiment_names=['rates'])")
    places = ast.literal_eval(kernel.ok("dict(zip(runs['params.lr'], runs.artifact_uri))"))
    assert sorted(places) == ["1", "2", "3"]
    for lr, place in places.items():
        folder = tmp_path / place.removeprefix("file:").removeprefix("//")
        assert folder.is_relative_to(tmp_path)
        assert (folder / "best.pt").read_text() == lr
    assert (tmp_path / "best.pt").read_text() == "2"


@pytest.mark.long
def test_lightning_gives_each_job_a_version(kernel, tmp_path):
    sweep(kernel, tmp_path, "pass", LIGHTNING)
    for logs in ("lightning_logs", "csv/lightning_logs"):
        versions = sorted((tmp_path / logs).iterdir())
        assert [each.name for each in versions] == ["version_0", "version_1", "version_2"]
        assert [(each / "hparams.yaml").read_text() for each in versions] == ["lr: 1\n", "lr: 2\n", "lr: 3\n"]
        assert all(list(each.glob("checkpoints/*.ckpt")) for each in versions)
