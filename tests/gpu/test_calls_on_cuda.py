"""A submitted call gives what it gives in a plain kernel. A case is (cells, call, what is compared)."""

import pytest
from support.cuda_cells import LIGHTNING, LORA, MODEL, TRAINED, TRITON, outcome
from support.cuda_lab import IS_REAL, WORKERS, real

CASES = {
    "tensor_argument": ([MODEL, "def where(X):\n    return X.device.type"], "where(X)", "out"),
    "tensors_beside_a_model": (
        [MODEL, "def score(model, X, y):\n    return (model.eval()(X) - y).square().mean().item()"],
        "score(model, X, y)",
        "out",
    ),
    "tensor_result": (
        [MODEL, "def embed():\n    return model.eval()(X).detach()"],
        "embed()",
        "digest(out), out.device.type",
    ),
    "layouts": (
        [
            """
torch.manual_seed(0)
net = nn.ModuleDict(dict(into=nn.Embedding(100, 32), head=nn.Linear(32, 100), conv=nn.Conv2d(8, 8, 3)))
net.to(DEV, torch.bfloat16)
net["head"].weight = net["into"].weight
net["conv"].to(memory_format=torch.channels_last)
def look(net):
    weight = net["conv"].weight
    return [net["head"].weight is net["into"].weight, weight.stride(), str(weight.dtype), digest(net)]
def both(net):
    return look(net), net
"""
        ],
        "both(net)",
        "out[0], look(out[1])",
    ),
    "views": (
        [
            """
flat = torch.zeros(1000, device=DEV)
first, second = flat[:500], flat[500:]
def update():
    flat.add_(1)
    return first.sum().item(), second.sum().item()
"""
        ],
        "update()",
        "out",
    ),
    "settings": (
        [
            """
os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
torch.set_float32_matmul_precision("high")
torch.backends.cudnn.allow_tf32 = False
torch.backends.cudnn.deterministic = True
torch.backends.cuda.enable_flash_sdp(False)
torch.use_deterministic_algorithms(True)
torch.set_default_device(DEV)
""",
            """
def compute():
    torch.manual_seed(0)
    a, picture = torch.randn(512, 512), torch.randn(4, 64, 32, 32)
    return (a.device.type, digest(a @ a), digest(nn.Conv2d(64, 64, 3)(picture)),
            torch.backends.cuda.flash_sdp_enabled(), torch.are_deterministic_algorithms_enabled())
""",
        ],
        "compute()",
        "out",
    ),
    "amp": (
        [
            MODEL,
            """
scaler = torch.amp.GradScaler(DEV, growth_interval=3)
def mixed(model, opt, scaler):
    torch.manual_seed(1)
    for step in range(10):
        with torch.autocast(DEV, torch.float16):
            loss = (model(X) - y).square().mean()
        opt.zero_grad(); scaler.scale(loss).backward(); scaler.step(opt); scaler.update()
    return model, scaler
mixed(model, opt, scaler);
""",
        ],
        "mixed(model, opt, scaler)",
        "digest(out[0]), out[1].get_scale()",
    ),
    "compiled_argument": (
        [MODEL, "fast = torch.compile(model)\nfast(X[:128]);"],
        "train(fast, opt)",
        TRAINED,
    ),
    "triton": ([TRITON], "add(1000)", "out"),
    "cuda_graph": (
        [
            MODEL,
            """
@torch.no_grad()
def replay():
    model.eval()(X)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        result = model(X)
        time.sleep(3)
    for step in range(5):
        graph.replay()
        yield {"step": step, "mean": result.mean()}
    return digest(result)
""",
        ],
        "replay()",
        "out",
    ),
    "loader": (
        [
            MODEL,
            """
class Noisy(torch.utils.data.Dataset):
    def __len__(self): return 256
    def __getitem__(self, index): return torch.randn(64) + index
loader = torch.utils.data.DataLoader(Noisy(), 32, shuffle=True, num_workers=2, pin_memory=True,
                                     persistent_workers=True)
def epochs(loader):
    torch.manual_seed(2)
    return [(batch.is_pinned(), digest(model(batch.to(DEV, non_blocking=True))))
            for _ in range(2) for batch in loader]
""",
        ],
        "epochs(loader)",
        "out",
    ),
    "trainer_with_lora": ([LORA], "tune(model)", TRAINED),
    "lightning": ([LIGHTNING], "fit()", TRAINED),
    "jax": (
        [
            "%env XLA_PYTHON_CLIENT_PREALLOCATE=false",
            """
import jax, jax.numpy as jnp
params = {"w": jax.random.normal(jax.random.key(0), (64, 64))}
@jax.jit
def step(params):
    return jax.tree.map(lambda w, g: w - 0.01 * g, params, jax.grad(lambda p: jnp.tanh(p["w"]).sum())(params))
def descend(params):
    for _ in range(5):
        params = step(params)
        yield {"norm": jnp.linalg.norm(params["w"])}
    return params
""",
        ],
        "descend(params)",
        "out['w'].sum().item(), out['w'].device.platform",
    ),
}
MARKS = {"triton": [real], "cuda_graph": [real]}


@pytest.mark.parametrize("worker", WORKERS)
def test_a_model_trains_exactly_and_returns_to_its_gpu(lab, worker):
    def steps(notebook):
        notebook.ok(MODEL, "before = digest(model)")
        notebook.call("train(model, opt)")
        assert notebook.value("digest(model) == before") == (notebook.label != "plain")
        return notebook.value(TRAINED)

    ours, plain = lab.beside_plain(steps, worker)
    assert ours == plain


@pytest.mark.parametrize("worker", ["thread", "automatic"])
@pytest.mark.parametrize("case", [pytest.param(name, marks=MARKS.get(name, ())) for name in CASES])
def test_call(lab, case, worker):
    ours, plain = lab.beside_plain(outcome(*CASES[case]), worker)
    assert ours == plain


@pytest.mark.parametrize("worker", ["thread", "automatic"])
def test_a_checkpoint_keeps_the_device(lab, worker):
    notebook = lab.open(worker)
    notebook.ok("""
from lakeshore import run
def descend():
    first, weight = run.resume((0, torch.ones(8, device=DEV)))
    for step in range(first, 5):
        if step == 3 and run.attempt == 1:
            raise OSError("the file server is down")
        weight = weight - torch.ones(8, device=DEV)
        run.checkpoint((step + 1, weight))
    return weight.sum().item()
""")
    notebook.call("descend()", "--retries 1")
    assert notebook.value("out") == -32


def test_one_rank_trains_with_nccl(lab):
    notebook = lab.open("detach")
    notebook.ok(
        MODEL,
        """
import torch.distributed as dist
def ranked(model):
    dist.init_process_group("nccl" if DEV == "cuda" else "gloo")
    wrapped = nn.parallel.DistributedDataParallel(model)
    yield from train(wrapped, torch.optim.AdamW(model.parameters(), 1e-3))
    dist.destroy_process_group()
    return wrapped
""",
    )
    notebook.call("ranked(model)", "--ranks 1 --retries 0")
    ours = notebook.value(TRAINED)
    notebook.ok("out = finish(train(model, opt))")
    assert ours == notebook.value(TRAINED)
    if IS_REAL and notebook.value("torch.cuda.device_count()") == 1:
        notebook.submit("ranked(model)", "--ranks 2")
        assert "GPU" in lab.note("two ranks", notebook.finish(40).text[-400:])
