"""The code that uses PyTorch's global generators, and the settings that apply to all threads."""

from typing import Any, Final

from lakeshore.analysis.mentions import Mentions
from lakeshore.cells.shared_state import SHARED_STATES, SharedState, global_generator

_ALWAYS: Final = (
    r"torch\.([a-z_.]+\.)?((manual_)?seed|set_rng_state)(_all)?$"
    r"|torch\.nn\.(.*\.)?(Linear|Bilinear|Conv|Embedding|LSTM|GRU|RNN|Transformer|Multihead)\w*$"
    r"|torch\.nn\..*([dD]ropout\w*(\(\))?|gumbel_softmax)$|torch\.nn\.init\.(xavier|kaiming|trunc|orthogonal)"
    r"|torchvision\.(models\.[\w.]+$|.*Rand)|timm\..*create_model|transformers\..*\.(generate|from_config)$"
    r"|(transformers|lightning|pytorch_lightning)\..*Trainer(\(\)\.(train|fit))?$"
)
"""Seeding, creating layers with random weights, and training."""
_BY_DEFAULT: Final = (
    r"torch\.(rand(n|int|perm)?(_like)?|normal|bernoulli|multinomial|poisson)$"
    r"|torch\.utils\.data\..*(random_split|(DataLoader|RandomSampler)(\(\))?)$"
)
"""The functions that use the global generator unless they are given a ``generator``."""
_METHODS: Final = ("uniform_", "normal_", "bernoulli_", "random_", "exponential_", "reset_parameters")
_SETTERS: Final = (
    r"torch\.(set_default_(dtype|tensor_type)|use_deterministic_algorithms|set_float32|backends)"
)


def _may_draw(code: Mentions) -> bool:
    if code.matches(_ALWAYS):
        return True
    if code.matches(r"torch\.distributions") and not code.words.isdisjoint(["sample", "rsample"]):
        return True
    if "generator" in code.words and code.matches(r"torch\.(_C\.)?Generator"):
        return False
    return code.matches(_BY_DEFAULT) or not code.words.isdisjoint(_METHODS)


def _get_settings(torch: Any) -> list[Any]:
    try:
        precision = torch.get_float32_matmul_precision()
    except RuntimeError:  # `fp32_precision` was used instead
        precision = None
    cudnn = torch.backends.cudnn
    is_deterministic = torch.are_deterministic_algorithms_enabled()
    return [torch.get_default_dtype(), precision, is_deterministic, cudnn.deterministic, cudnn.benchmark]


SHARED_STATES.add("torch", global_generator("torch", _may_draw))
SHARED_STATES.add(
    "torch",
    SharedState(
        "PyTorch's settings",
        _get_settings,
        may_change=lambda code: code.matches(_SETTERS),
        may_read=lambda code: code.matches(r"torch\."),
    ),
)
