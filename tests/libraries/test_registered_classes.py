"""A notebook's class means the same to JAX, Flax and PyTorch wherever it travels."""

import importlib.util

import pytest
from support.cells import RUN
from support.projects import project

IMPORTS = """
import dataclasses, typing, flax, jax, jax.numpy as jnp, optax
from flax import linen, nnx, struct
from flax.training.train_state import TrainState
def layout(value):
    leaves = jax.tree_util.tree_leaves_with_path(value)
    return [(jax.tree_util.keystr(path), jnp.asarray(leaf).tolist()) for path, leaf in leaves]
"""
STATE = "value = Own.create(apply_fn=None, params={'w': jnp.ones(2)}, tx=optax.sgd(0.25), scale=2.0)"
PAIR = "class Own:\n    def __init__(self, a, b): self.a, self.b = a, b\n"
CASES = {
    "a field": ["class Own(TrainState):\n    scale: float", STATE],
    "defaults, static fields and two levels": [
        (
            "class Base(TrainState):\n    scale: float = 1.0\n    kind: typing.ClassVar[str] = 'x'\n"
            "class Own(Base):\n    mode: str = struct.field(pytree_node=False, default='train')\n"
            "    stats: dict = struct.field(default_factory=lambda: {'n': 1.0})"
        ),
        STATE,
    ],
    "struct.dataclass": [
        "@struct.dataclass\nclass Own:\n    a: float\n    b: str = struct.field(pytree_node=False)",
        "value = Own(1.0, 'x')",
        "value = flax.serialization.from_bytes(value, flax.serialization.to_bytes(value))",
    ],
    "register_dataclass": [
        "@jax.tree_util.register_dataclass\n@dataclasses.dataclass\nclass Own:\n    a: float",
        "value = Own(1.0)",
    ],
    "register_pytree_node_class": [
        (
            f"@jax.tree_util.register_pytree_node_class\n{PAIR}"
            "    def tree_flatten(self): return (self.a,), self.b\n"
            "    @classmethod\n    def tree_unflatten(cls, b, children): return cls(*children, b)"
        ),
        "value = Own(1.0, 'x')",
    ],
    "a call in a later cell": [
        PAIR,
        "value = Own(1.0, 'x')",
        "jax.tree_util.register_pytree_node(Own, lambda x: ((x.a,), x.b), lambda b, a: Own(*a, b))",
    ],
    "Linen": [
        (
            "class Own(linen.Module):\n    width: int\n    @linen.compact\n"
            "    def __call__(self, x): return linen.Dense(self.width)(x)"
        ),
        "model = Own(2)",
        "value = model.init(jax.random.key(0), jnp.ones(1))",
    ],
    "NNX": [
        "class Own(nnx.Module):\n    def __init__(self): self.w = nnx.Param(jnp.ones(2))",
        "model = Own()",
        "value = nnx.state(model)",
    ],
    "PyTorch": [
        "import torch",
        "@dataclasses.dataclass\nclass Own:\n    a: float\ntorch.export.register_dataclass(Own)",
        "value = torch.utils._pytree.tree_leaves(Own(1.0))",
    ],
}
STEP = "value = jax.jit(lambda tree: jax.tree.map(lambda x: 2 * x, tree))(value)"


@pytest.fixture(scope="module")
def k(tmp_path_factory):
    if not all(map(importlib.util.find_spec, ("flax", "torch"))):
        pytest.skip("needs Flax and PyTorch")
    with project(tmp_path_factory.mktemp("classes")) as start:
        kernel = start(JAX_PLATFORMS="cpu")
        kernel.ok(IMPORTS)
        yield kernel


@pytest.mark.variants("a field", "register_dataclass")
@pytest.mark.parametrize("case", CASES)
def test_a_class_has_its_fields_on_both_sides(k, case):
    cells = [*CASES[case], STEP]
    expected = k.ok(*cells, "layout(value)")
    fresh = RUN.replace("\n", " --fresh\n")
    for first_job in (0, 1):
        for number, cell in enumerate(cells):
            k.ok(fresh + cell if number % 2 == first_job else cell)
        assert k.ok("layout(value)") == k.ok(fresh + "layout(value)") == expected


def test_a_registered_class_does_not_cost_the_worker_its_objects(k):
    k.ok(*(RUN + cell for cell in CASES["a field"]), RUN + "stream = (each.scale for each in [value] * 2)")
    assert k.ok(RUN + "1", RUN + "next(stream), value.scale") == "(2.0, 2.0)"
