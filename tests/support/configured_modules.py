"""Modules whose top level registers or configures something, and calls that depend on that."""

from support.call_situations import ONCE, Situation

REGISTRY = """
entries = {}
MISSING = object()
def register(name, value):
    assert name not in entries, f'{name} is already registered'
    entries[name] = value
def remember(name, value):
    entries[name] = value
def named(name):
    def add(function):
        entries[name] = function
        return function
    return add
mode = 'training'
def present_mode():
    return mode
def evaluating(function):
    def wrapper():
        global mode
        mode = 'evaluation'
        try: return function()
        finally: mode = 'training'
    return wrapper
def get(name, default=object()):
    return entries[name]
"""
"""The source of an installed library, `registry`."""

LOCKED = (
    f"{ONCE}import threading\nlock = threading.Lock()\nN = 1\ndef fit():\n    with lock:\n        return N\n"
)


def registering(key, statements):
    return f"{ONCE}import registry\nN = 1\n{statements}\ndef fit():\n    return registry.get({key!r})()\n"


WITHOUT_LIBRARIES = {
    "a lock": Situation({"work.py": LOCKED}, "import work\nwork.N = 3", "work.fit()", 3),
    "a registered function reads a changed global": Situation(
        {"work.py": registering("a", "registry.register('a', lambda: N)")},
        "import work\nfrom work import fit\nwork.N = 3",
        "fit()",
        3,
    ),
    "the call changes the global of a registered function": Situation(
        {"work.py": registering("b", "registry.register('b', lambda: N)")},
        "import work\ndef trial(n):\n    work.N = n\n    return work.fit()",
        "trial(5)",
        5,
        "work.N == 1",
    ),
    "a function with any name registers": Situation(
        {"work.py": registering("c", "registry.remember('c', lambda: 2)")}, "import work", "work.fit()", 2
    ),
    "a decorator registers": Situation(
        {"work.py": registering("d", "@registry.named('d')\ndef two():\n    return 2")},
        "import work",
        "work.fit()",
        2,
    ),
    "an assignment registers": Situation(
        {"work.py": registering("e", "registry.entries['e'] = lambda: 2")}, "import work", "work.fit()", 2
    ),
    "a function of another module registers": Situation(
        {
            "proj/__init__.py": "",
            "proj/tools.py": f"{ONCE}def prepare():\n    import registry\n"
            "    registry.register('f', lambda: 2)",
            "proj/work.py": registering("f", "from . import tools\ntools.prepare()"),
        },
        "from proj import work",
        "work.fit()",
        2,
    ),
    "a module is imported only for its set-up": Situation(
        {"plugin.py": registering("g", "registry.remember('g', 2)")},
        "import plugin, registry\ndef read():\n    return registry.get('g')",
        "read()",
        2,
    ),
    "the notebook patches a module, and passes its objects": Situation(
        {
            "work.py": registering("h", "registry.register('h', int)")
            + "UNSET = object()\nclass Net:\n    width = 4\n"
            "def width(net, flag):\n    return type(net) is Net and flag is UNSET and double(net.width)\n"
            "def double(x):\n    return 2 * x\n"
        },
        "import work\nwork.Net.width = 5\nwork.double = lambda x: 3 * x\nnet = work.Net()",
        "work.width(net, work.UNSET)",
        15,
    ),
    "the import has drawn random numbers": Situation(
        {
            "work.py": registering("i", "registry.register('i', int)")
            + "import random\nORDER = random.sample(range(99), 9)\nNAME = str(random.random())\n"
            "def matches(order, name):\n    return (order, name) == (ORDER, NAME)"
        },
        "import work",
        "work.matches(list(work.ORDER), work.NAME)",
        True,
    ),
    "the call changes objects that refer to each other": Situation(
        {
            "work.py": registering("j", "registry.register('j', int)")
            + "import random, types\nclass Net:\n    pass\nnet = Net()\nnet.weights = [random.random()]\n"
            "optimizer = types.SimpleNamespace(weights=net.weights)\n"
            "def step(first):\n    optimizer.weights[1:] = [1]\n    return net.weights == [first, 1]"
        },
        "import work\nfirst = work.net.weights[0]",
        "work.step(first)",
        True,
        "work.net.weights == [first]",
    ),
    "the standard library is set up": Situation(
        {
            "work.py": "import csv\ncsv.register_dialect('piped', delimiter='|')\n"
            "def parse():\n    return next(csv.reader(['a|b'], 'piped'))"
        },
        "import work",
        "work.parse()",
        ["a", "b"],
    ),
    "a module has a class of its own": Situation(
        {
            "work.py": "import sys, types\nclass Module(types.ModuleType):\n"
            "    size = property(lambda _: 4)\n"
            "sys.modules[__name__].__class__ = Module"
        },
        "import work\ndef size():\n    return work.size",
        "size()",
        4,
    ),
    "a field has no default": Situation(
        {
            "options.py": "import dataclasses as d\n@d.dataclass\nclass Options:\n    path: str\n"
            "    _: d.KW_ONLY\n"
            "    rate: float = 0.1\n"
            "def required():\n"
            "    return [each.name for each in d.fields(Options) if each.default is d.MISSING]"
        },
        "import options",
        "options.required()",
        ["path"],
    ),
    "the markers of a library": Situation(
        {},
        "import registry\nmarkers = [registry.MISSING, *registry.get.__defaults__]\n"
        "def check():\n    return markers == [registry.MISSING, *registry.get.__defaults__]",
        "check()",
        True,
    ),
    "the marker of an editable package": Situation(
        {"lab/marks.py": "UNSET = object()\ndef is_unset(x):\n    return x is UNSET"},
        "from lab.marks import UNSET, is_unset\ndef check():\n    return is_unset(UNSET)",
        "check()",
        True,
    ),
    "a parser has suppressed a default": Situation(
        {
            "work.py": "import argparse\nparser = argparse.ArgumentParser()\ndef parse():\n"
            "    return vars(parser.parse_args([]))"
        },
        "import work",
        "work.parse()",
        {},
    ),
}

GIN = "import gin\n@gin.configurable\ndef {0}(rate=0.1, act=None):\n    return rate, act\n"
FLAGS = "from absl import flags\nFLAGS = flags.FLAGS\nRATE = flags.DEFINE_float('{0}', 0.1, '')\n"
MODE = "import enum\n{0}class {1}(enum.Enum):\n    SLOW = 1\n    FAST = 2\n"
GIN_MODE = MODE.format("@gin.constants_from_enum\n", "{0}")
FLAG_MODE = (
    "from absl import flags\n"
    + MODE.format("", "Mode")
    + "flags.DEFINE_enum_class('{0}', 'SLOW', Mode, '')\n"
)

WITH_LIBRARIES = {
    "cuDNN and clipping": Situation(
        {},
        "import torch, torch.utils.deterministic\ndef train():\n"
        "    torch.backends.cudnn.deterministic = False\n"
        "    return float(torch.nn.utils.clip_grad_norm_([], 1.0))",
        "train()",
        0.0,
    ),
    "a model and its optimizer": Situation(
        {
            "work.py": "import csv, torch\ncsv.register_dialect('runs')\nmodel = torch.nn.Linear(1, 1)\n"
            "optimizer = torch.optim.SGD(model.parameters(), lr=0.5)\ndef step(first):\n"
            "    model(torch.ones(1)).backward()\n    optimizer.step()\n    optimizer.zero_grad()\n"
            "    change = round(model.bias.item() - first, 3)\n    model.bias.data.fill_(first)\n"
            "    return change"
        },
        "import work\nfirst = work.model.bias.item()",
        "work.step(first)",
        -0.5,
    ),
    "a resolver of OmegaConf": Situation(
        {
            "work.py": "from omegaconf import OmegaConf\nN = 2\n"
            "OmegaConf.register_new_resolver('times', lambda x: N * x)\ndef fit(cfg):\n    return cfg.size"
        },
        "import work\nwork.N = 3\ncfg = work.OmegaConf.create({'size': '${times:4}'})",
        "work.fit(cfg)",
        12,
    ),
    "an environment of Gymnasium": Situation(
        {
            "work.py": "import gymnasium as gym\n"
            "gym.register('Short-v0', 'gymnasium.envs.classic_control:CartPoleEnv', max_episode_steps=7)\n"
            "def limit():\n    return gym.make('Short-v0').spec.max_episode_steps"
        },
        "import work",
        "work.limit()",
        7,
    ),
    "HydraConfig": Situation(
        {
            "conf/train.yaml": "name: a\nout: ${hydra:job.name}/${hydra:run.dir}\nhydra:\n  run:\n"
            "    dir: runs/${name}\n"
        },
        "import hydra, os\nfrom hydra.core.hydra_config import HydraConfig\n"
        "with hydra.initialize_config_dir(os.path.abspath('conf'), job_name='job', version_base='1.3'):\n"
        "    cfg = hydra.compose('train', ['name=b'], return_hydra_config=True)\n"
        "HydraConfig.instance().set_config(cfg)\ndef out(cfg):\n    return cfg.out",
        "out(cfg)",
        "job/runs/b",
    ),
    "the bindings of gin": Situation(
        {"work.py": GIN.format("fit") + "@gin.configurable\ndef relu(slope=0):\n    return slope"},
        "import gin, work\n"
        "gin.parse_config('RATE = 0.5\\nfit.rate = %RATE\\nfit.act = [@relu()]\\nrelu.slope = 2')",
        "work.fit()",
        (0.5, [2]),
    ),
    "gin, in a module that the function imports": Situation(
        {"late.py": GIN.format("tune") + "gin.parse_config('tune.rate = 0.2')"},
        "import gin, late\ngin.bind_parameter('tune.rate', 0.5)\ndef f():\n    import late\n"
        "    return late.tune()",
        "f()",
        (0.5, None),
    ),
    "gin, in the notebook": Situation(
        {}, GIN.format("own") + "gin.bind_parameter('own.rate', 0.5)", "own()", (0.5, None)
    ),
    "gin, with the enum of a module": Situation(
        {"modes.py": GIN.format("pick") + GIN_MODE.format("Pace")},
        "import gin, modes\ngin.parse_config('pick.act = %Pace.FAST')\n"
        "def f():\n    return modes.pick()[1] is modes.Pace.FAST",
        "f()",
        True,
    ),
    "gin, with the enum of a module that the function imports": Situation(
        {"gaits.py": GIN.format("walk") + GIN_MODE.format("Gait")},
        "import gin, gaits\ngin.parse_config('walk.act = %Gait.FAST')\n"
        "def f():\n    import gaits\n    return gaits.walk()[1] is gaits.Gait.FAST",
        "f()",
        True,
    ),
    "the flags of Abseil": Situation(
        {"work.py": FLAGS.format("rate") + "def fit():\n    return FLAGS.rate, RATE.value"},
        "import work\nwork.FLAGS(['train', '--rate=0.5'])",
        "work.fit()",
        (0.5, 0.5),
    ),
    "the flags of Abseil, in the notebook": Situation(
        {},
        FLAGS.format("own")
        + "FLAGS(['train'])\nFLAGS.own = 0.5\ndef fit():\n    return FLAGS.own, RATE.value",
        "fit()",
        (0.5, 0.5),
    ),
}

WITH_OWN_CLASSES = {
    "a flag with the enum of a module": Situation(
        {"work.py": FLAG_MODE.format("pace") + "def fit():\n    return flags.FLAGS.pace is Mode.FAST"},
        "import work\nwork.flags.FLAGS(['train', '--pace=FAST'])",
        "work.fit()",
        True,
    ),
    "gin, with an instance of the notebook's class": Situation(
        {},
        GIN.format("build") + "class Layer: pass\ngin.bind_parameter('build.act', Layer())\n"
        "def f(kind):\n    return isinstance(build()[1], kind)",
        "f(Layer)",
        True,
    ),
    "a flag with the enum of the notebook": Situation(
        {},
        FLAG_MODE.format("gait") + "flags.FLAGS(['train', '--gait=FAST'])\n"
        "def fit():\n    return flags.FLAGS.gait is Mode.FAST",
        "fit()",
        True,
    ),
}
"""Each needs a new kernel, since a flag would outlive the module of its class."""


def check(nb, situation):
    """Compare two submitted calls with the direct call. The automatic worker also takes a `run` cell."""
    files, cell, call, result, then = situation
    nb.enter(files, cell)
    shown = nb.submit(f"[{call}, {call}]", flags="--text")
    assert nb.result() == [result, result]
    assert "Warning" not in shown
    assert "could not be" not in nb.log(nb.kernel.value("str(job[0])"))
    assert nb.kernel.value(then) is True
    if nb.worker == "automatic":
        nb.ok(f"%%lakeshore run\nof_run = {call}")
        assert nb.kernel.value("of_run") == result
    assert nb.kernel.literal(call) == result
