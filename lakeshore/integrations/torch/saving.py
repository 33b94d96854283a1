"""PyTorch in the saves of a durable kernel."""

import sys

from lakeshore.kernel.saving.features import GRADIENT_MODES, SINGLETONS, GradientMode

_MODE = GradientMode(
    read=lambda: sys.modules["torch"].is_grad_enabled(),
    write=lambda is_enabled: sys.modules["torch"].set_grad_enabled(is_enabled),
)
GRADIENT_MODES.add("torch", _MODE)
SINGLETONS.add("torch:dtype", value=True)
SINGLETONS.add("torch:device", value=True)
