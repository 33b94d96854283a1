"""Pickle the state of the environments that `EzPickle` would create anew, or name it as lost."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.registry import package_of
from lakeshore.cells.pickling.additions import with_attributes
from lakeshore.cells.pickling.reductions import NEW_OBJECT, Reduction, by_attributes
from lakeshore.cells.rebuild import set_dict
from lakeshore.functions.attributes import can_add
from lakeshore.functions.completions import COMPLETIONS, Sender

_KNOWN: Final = ("gymnasium", "pettingzoo")
"""The packages whose environments have all state in their attributes.

Another constructor may start a simulator, of which the environment has only the number.
"""


def _reduce(env: Any, sender: Sender) -> Reduction | None:
    kind = type(env)
    if kind.__getstate__.__qualname__ != "EzPickle.__getstate__":
        return None
    is_mujoco = libraries.is_instance(env, "gymnasium.envs.mujoco.mujoco_env", "MujocoEnv")
    if is_mujoco or package_of(kind.__module__) in _KNOWN:
        kept = {name: value for name, value in vars(env).items() if not _is_view(value) and can_add(value)}
        if len(kept) == len(vars(env)):
            return NEW_OBJECT, (kind,), kept, None, None, set_dict
        if kind.__module__.startswith("gymnasium.envs.box2d."):
            # `reset` builds the bodies again from the settings and the random generator.
            if env.world.bodyCount:
                sender.leave(f"the current episode of a {kind.__name__} (its copy needs a `reset()`)")
            return with_attributes(env, kept)
    if not sender.keeps_structures:
        sender.leave(f"the state of the {kind.__name__} (its copy is newly constructed, and has no seed)")
    return None


def _is_view(value: Any) -> bool:
    """Return whether a value is an array in the simulator's memory, which its copy would not follow."""
    while libraries.is_instance(value, "numpy", "ndarray"):
        value = value.base
        if type(value).__name__ == "PyCapsule":
            return True
    return False


def _reduce_renderer(renderer: Any, _: Sender) -> Reduction:
    """Leave out the OpenGL contexts, which the next ``render`` creates again."""
    return by_attributes(renderer, {"viewer": None, "_viewers": {}})


COMPLETIONS.add("gymnasium.utils:EzPickle", _reduce)
COMPLETIONS.add("gym.utils:EzPickle", _reduce)
COMPLETIONS.add("gymnasium.envs.mujoco:MujocoRenderer", _reduce_renderer)
