"""PyTorch ties tensors, models and loaders to a process and its devices, but jobs and saves need copies."""

from lakeshore.base.integrations.facts import Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS},
    classes={Role.TENSOR: "torch:Tensor", Role.DTYPE: "torch:dtype", Role.DEVICE: "torch:device"},
    untracked=(
        r"torch\.(cuda|mps)\.(set_|reset_|init|manual_)"
        r"|torch\.backends\.(cudnn\.(deterministic|benchmark$|enabled)|.*(_tf32|fp32_precision|_sdp))"
    ),
    carried_calls=(
        r"torch\.(set_(?!num_interop)|manual_seed|seed|random\.|use_deterministic|autograd\.|nn\.init\.)"
        r"|torch\.(_dynamo|compiler)\.reset"
    ),
    resumable_calls=(
        r"torch\.(set_|save|serialization\.save)"
        r"|torch\.(cuda|mps|accelerator|compiler|_dynamo|testing|onnx|nn|backends)\."
    ),
    unrepeatable_calls=r"torch\.distributed",
    attribute_tables=("_parameters", "_buffers", "_modules"),
    helper_programs=r"_inductor/compile_worker|torch_shm_manager",
    default_paths={  # see ``torch/_inductor/runtime/cache_dir_utils.py``
        "TORCHINDUCTOR_CACHE_DIR": "{temp}/torchinductor_{user}",
        "TRITON_CACHE_DIR": "{temp}/torchinductor_{user}/triton/*",
    },
)
