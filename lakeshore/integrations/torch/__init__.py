"""The integration of PyTorch."""

from lakeshore.integrations.base import Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS, Trait.USES_GPUS},
    classes={Role.TENSOR: "torch:Tensor", Role.DTYPE: "torch:dtype", Role.DEVICE: "torch:device"},
)
