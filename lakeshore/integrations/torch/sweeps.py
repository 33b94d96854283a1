"""Show the settings of an optimizer among the parameters of a cell."""

from lakeshore.cells.parameters import OPTIMIZER_GROUPS

OPTIMIZER_GROUPS.add("torch.optim:Optimizer", "param_groups")
