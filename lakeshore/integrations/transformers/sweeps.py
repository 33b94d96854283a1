"""Tell a sweep that a `Trainer` which has created its optimizer never creates another."""

import re

from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.cell_jobs.sweeps.effects import FIXED_PARTS

_OF_OPTIMIZER = re.compile(r"learning_rate|weight_decay|optim(_args)?|adam_\w+")


def _fixed_part(trainer: object, setting: str) -> str | None:
    own = attributes_of(trainer)
    keeps_optimizer = own.get("optimizer") is not None and own.get("model_init") is None
    return "an optimizer" if keeps_optimizer and _OF_OPTIMIZER.fullmatch(setting) else None


FIXED_PARTS.add("transformers.trainer:Trainer", _fixed_part)
