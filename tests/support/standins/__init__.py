"""Stand-ins for GPUs. Kernels and workers import them by their bare names, so each stands alone."""

from pathlib import Path

STANDINS = Path(__file__).parent
