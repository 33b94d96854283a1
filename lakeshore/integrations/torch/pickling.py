"""How the objects of PyTorch are pickled as variables."""

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.arrays import TENSORS
from lakeshore.cells.pickling.reducers import FUNCTION_REDUCERS, MODELS, REDUCERS, Models
from lakeshore.integrations.torch import compiled, loops, modules, tensors
from lakeshore.integrations.torch.devices import reducers

_TENSORS = Needs(
    "keep the views, gradients and devices of tensors",
    ["torch:_C.DisableTorchFunctionSubclass", "torch:_C._has_storage", "torch:Tensor._make_subclass"],
)
_SUBCLASSES = Needs(
    "send subclasses of Tensor exactly",
    [
        "torch._tensor:_rebuild_from_type_v2",
        "torch._utils:_rebuild_wrapper_subclass",
        "torch._utils:_rebuild_tensor_v2",
        "torch._utils:_rebuild_tensor_v3",
        "torch._utils:_rebuild_parameter",
        "torch._utils:_rebuild_parameter_with_state",
    ],
)
_WORKERS = Needs(
    "send a DataLoader with persistent workers",
    ["torch.utils.data:DataLoader._get_iterator"],
    attributes=["_base_seed"],
)
_COMPILED = Needs(
    "send compiled models", ["torch._dynamo.backends.registry:_COMPILER_FNS"], attributes=["_dynamic"]
)
_SCALER = Needs("send a GradScaler within an iteration", attributes=["_per_optimizer_states"])
_STORAGE = Needs("keep the device of a TypedStorage", attributes=["_untyped_storage"])

TENSORS.add("torch:Tensor", tensors, _TENSORS)
MODELS.add("torch.nn:Module", Models(modules.sends_all_attributes, modules.hook_id))

REDUCERS.add("torch:Tensor", reducers.reduce_subclass, _SUBCLASSES)
REDUCERS.add("torch.nn:Parameter", tensors.reduce_parameter, _SUBCLASSES)
REDUCERS.add("torch:Generator", reducers.reduce_generator)
REDUCERS.add("torch:TypedStorage", reducers.reduce_storage, _STORAGE)
REDUCERS.add("torch:UntypedStorage", reducers.reduce_storage)
REDUCERS.add("torch.nn:Module", modules.reduce_module)
REDUCERS.add("torch.optim:Optimizer", loops.reduce_optimizer)
REDUCERS.add("torch.amp:GradScaler", loops.reduce_scaler, _SCALER)
REDUCERS.add("torch.utils.data:DataLoader", loops.reduce_loader, _WORKERS)
REDUCERS.add("torch.jit:ScriptFunction", compiled.reduce_script_function)
REDUCERS.add("torch._dynamo.eval_frame:OptimizeContext", compiled.reduce_context, _COMPILED)
FUNCTION_REDUCERS.add("torch._dynamo.eval_frame", compiled.reduce_function)
FUNCTION_REDUCERS.add("torch._dynamo.external_utils", compiled.reduce_function)
