"""Situations from real projects, in which a submitted call must give the result of a direct call."""

from typing import Any, NamedTuple


class Situation(NamedTuple):
    """A project, the notebook's cell, and a call. Files under ``lab/`` belong to an editable package.

    `then` is an expression that must be true in the notebook after the job.
    """

    files: dict[str, str]
    cell: str
    call: str
    result: Any
    then: str = "True"


TRAINER = "LR = 1\ndef fit():\n    return LR\n"
MODES = "import enum\nclass Mode(enum.Enum):\n    TRAIN = 1\n"
NET = "class Net:\n    width = 4\n    class Layer:\n        pass\n"
ONCE = "import sys\nassert not hasattr(sys, __file__), 'imported twice'\nsetattr(sys, __file__, True)\n"
TRIAL = "\ndef trial(lr):\n    trainer.LR = lr\n    return trainer.fit()"
ROUND_TRIP = "\nimport pickle\ndef copied(x):\n    return type(pickle.loads(pickle.dumps(x))) is type(x)"
POOL = """
import multiprocessing, threading
SCALE = 1
class Item:
    pass
def prepare(scale):
    global SCALE
    SCALE = scale
def scaled(x):
    return x * SCALE, Item()
def work(method):
    with multiprocessing.get_context(method).Pool(1, prepare, (10,)) as pool:
        return [(n, type(item) is Item) for n, item in pool.map(scaled, [1, 2], 1)]
"""

SITUATIONS = {
    "a notebook's class is pickled": Situation({}, f"{NET}net = Net(){ROUND_TRIP}", "copied(net)", True),
    "a module's nested class is pickled": Situation(
        {"pkg/__init__.py": "", "pkg/nets.py": NET},
        f"from pkg.nets import Net\nlayer = Net.Layer(){ROUND_TRIP}",
        "copied(layer)",
        True,
    ),
    "a pickle has a class that the call does not name": Situation(
        {},
        f"{NET}class Wide(Net):\n    width = 8\nimport pickle\ndata = pickle.dumps([Wide(), Net()])\n"
        "def read():\n    wide, net = pickle.loads(data)\n    return wide.width, isinstance(wide, type(net))",
        "read()",
        (8, True),
    ),
    "the call sets a module's global": Situation(
        {"trainer.py": TRAINER}, f"import trainer{TRIAL}", "trial(5)", 5, "trainer.LR == 1"
    ),
    "the call sets an editable global": Situation(
        {"lab/trainer.py": TRAINER}, f"from lab import trainer{TRIAL}", "trial(5)", 5, "trainer.LR == 1"
    ),
    "the call changes an editable configuration": Situation(
        {"lab/table.py": f"{ONCE}CFG = {{'lr': 1}}\ndef fit():\n    return CFG['lr']\n"},
        "from lab.table import CFG, fit\ndef trial(lr):\n    CFG['lr'] += lr\n    return fit()",
        "trial(5)",
        6,
        "CFG == {'lr': 1}",
    ),
    "the notebook has set an editable global": Situation(
        {"lab/rates.py": TRAINER}, "from lab import rates\nrates.LR = 5\nfit = rates.fit", "fit()", 5
    ),
    "a module is imported between two changes": Situation(
        {
            "lab/base.py": "LR = 1\n",
            "lab/derived.py": "from lab.base import LR\ndef fit(x=2 * LR):\n    return LR, x\n",
        },
        "from lab import base\nbase.LR = 2\nfrom lab import derived\nbase.LR = 3",
        "derived.fit()",
        (2, 4),
    ),
    "the job is the first to import a user of a changed module": Situation(
        {"lab/early.py": "LR = 1\n", "lab/late.py": "from lab.early import LR\n"},
        "from lab import early\nearly.LR = 2\ndef rate():\n    from lab import late\n    return late.LR",
        "rate()",
        2,
    ),
    "the notebook has patched an editable class": Situation(
        {"lab/nets.py": f"{NET}def width():\n    return Net().double()\n"},
        "from lab import nets\nnets.Net.double = lambda self: 2 * self.width",
        "nets.width()",
        8,
    ),
    "the function imports the enum of its argument": Situation(
        {"modes.py": MODES},
        "from modes import Mode\ndef trains(mode):\n    from modes import Mode\n"
        "    return mode == Mode.TRAIN",
        "trains(Mode.TRAIN)",
        True,
    ),
    "a module with a set-up imports a copied one": Situation(
        {"modes.py": MODES, "loop.py": f"{ONCE}from modes import Mode\n"},
        "import loop\nfrom modes import Mode\ndef trains(mode):\n    import loop\n"
        "    return mode is loop.Mode.TRAIN",
        "trains(Mode.TRAIN)",
        True,
    ),
    "a neighbor is imported in the function": Situation(
        {"helper.py": "from deep.er import WIDTH\n", "deep/er.py": "WIDTH = 4\n"},
        "def width():\n    import helper\n    return helper.WIDTH",
        "width()",
        4,
        "'helper' not in sys.modules",
    ),
    "a neighbor can be imported only once": Situation(
        {"helper.py": f"{ONCE}WIDTH = 4\n"},
        "def width():\n    import helper\n    return helper.WIDTH",
        "width()",
        4,
    ),
    "a changed neighbor is imported in the function": Situation(
        {"trainer.py": TRAINER},
        "import trainer\ntrainer.LR = 3\ndef rate():\n    from trainer import fit\n    return fit()",
        "rate()",
        3,
    ),
    "a module that the notebook has imported sets no seed again": Situation(
        {"seeded.py": "import random\nrandom.seed(1)\n"},
        "import random, seeded\ndef draw():\n    random.seed(0)\n    import seeded\n"
        "    return random.randrange(1000)",
        "draw()",
        864,
    ),
    "the notebook has extended its path": Situation(
        {"src/model.py": "NAME = 'src'\n"},
        "sys.path.append(os.path.abspath('src'))\ndef name():\n    import model\n    return model.NAME",
        "name()",
        "src",
    ),
    "an argument names a class": Situation(
        {"zoo/__init__.py": "", "zoo/nets.py": NET},
        "import pydoc\ndef build(config):\n    return pydoc.locate(config['_target_']).width",
        "build({'_target_': 'zoo.nets.Net'})",
        4,
    ),
    "a module's name is computed": Situation(
        {"zoo/__init__.py": "", "zoo/net_2.py": NET},
        "import importlib\ndef build(n):\n    return importlib.import_module(f'zoo.net_{n}').Net.width",
        "build(2)",
        4,
    ),
    "a package has data": Situation(
        {"zoo/__init__.py": "", "zoo/texts/a.txt": "data"},
        "from importlib.resources import files\ndef read():\n"
        "    return (files('zoo') / 'texts/a.txt').read_text()",
        "read()",
        "data",
    ),
    "a copied package has data": Situation(
        {
            "zoo/__init__.py": "import pkgutil\ndef read():\n"
            "    return pkgutil.get_data(__name__, 'a.txt')\n",
            "zoo/a.txt": "data",
        },
        "from zoo import read",
        "read()",
        b"data",
    ),
    "a module looks in its globals": Situation(
        {"nets.py": f"{NET}def build(name):\n    return globals()[name.title()].width\n"},
        "from nets import build",
        "build('net')",
        4,
    ),
    "the notebook's function looks in its globals": Situation(
        {},
        "rate = 3\ndef loss_a():\n    return 2\ndef pick(a, b):\n"
        "    return globals()[f'loss_{a}']() * globals()[b]",
        "pick('a', 'rate')",
        6,
    ),
    "a global that was not sent is asked for": Situation(
        {"nets.py": f"{NET}class Wide(Net):\n    pass\n"},
        "from nets import Net\ndef check():\n    import nets\n"
        "    return issubclass(getattr(nets, 'wide'.title()), Net)",
        "check()",
        True,
    ),
    "a module has an unused lock": Situation(
        {
            "trainer.py": f"import threading\nLOCK = threading.Lock()\ndef wait():\n"
            f"    LOCK.acquire()\n{TRAINER}"
        },
        f"import trainer{TRIAL}",
        "trial(5)",
        5,
    ),
    "a module is imported only to register something": Situation(
        {
            "lab/registry.py": "NETS = {}\ndef register(cls):\n"
            "    NETS[cls.__name__] = cls\n    return cls\n",
            "lab/plugin.py": f"from lab.registry import register\n@register\n{NET}",
        },
        "from lab import plugin, registry\ndef width():\n    return registry.NETS['Net'].width",
        "width()",
        4,
    ),
    "a forked pool has an initializer": Situation({}, POOL, "work('fork')", [(10, True), (20, True)]),
    "a spawned pool has an initializer": Situation(
        {"pools.py": POOL},
        "sys.path.append(os.getcwd())\nfrom pools import work",
        "work('spawn')",
        [(10, True), (20, True)],
    ),
    "the call has large data": Situation(
        {"trainer.py": TRAINER + NET},
        f"import trainer\nrows = [(trainer.Net(), str(n) * 50) for n in range(9000)]{ROUND_TRIP}\n"
        "def trial(lr):\n    trainer.LR = lr\n    return trainer.fit(), copied(rows[-1][0])",
        "trial(5)",
        (5, True),
    ),
}
