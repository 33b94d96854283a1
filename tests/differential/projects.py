"""Generate a notebook, its project folder, and the edits that a user might make to them."""

import os
import random
import textwrap
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from differential import formats
from differential.forks import RUN
from differential.formats import fill

_HOUR = 3600


@dataclass
class Edit:
    """One change: `apply` alters the project's folder, and `old` becomes `new` in the cells."""

    kind: str
    text: str
    apply: Callable[[Path], object] = bool
    old: str = ""
    new: str = ""


NO_EDIT = Edit("none", "nothing")

# Each has the user's module, plain cells, the job's code, and values to compare. `VALUE` is the job's result,
# `KNOB` a number that an edit changes, and `_N` keeps the names of two parts apart.
_STATES = [
    ("", ["lr_N = KNOB"], "VALUE = lr_N", "lr_N"),
    ("", [], "VALUE = KNOB", "0"),
    ("", ["def f_N(x=KNOB):\n    return x"], "VALUE = f_N()", "0"),
    ("", ["class C_N:\n    lr = 0", "C_N.lr = KNOB"], "VALUE = C_N.lr\nC_N.best = VALUE", "C_N.best"),
    ("", ["os.environ['SIZE_N'] = str(KNOB)"], "VALUE = int(os.environ['SIZE_N'])", "0"),
    ("", ["np.random.seed(KNOB)"], "VALUE = np.random.randint(999)", "np.random.randint(999)"),
    ("def f_N():\n    return KNOB", [], "VALUE = lib.f_N()", "0"),
    ("size_N = KNOB", ["from lib import size_N"], "VALUE = size_N", "0"),
    ("size_N = 0\ndef f_N():\n    return size_N", ["lib.size_N = KNOB"], "VALUE = lib.f_N()", "0"),
    ("class C_N:\n    lr = 0", ["from lib import C_N\nC_N.lr = KNOB"], "VALUE = C_N.lr", "C_N.lr"),
    (
        "import argparse\nargs_N = argparse.Namespace(lr=0)\ndef f_N():\n    return args_N.lr",
        ["from lib import args_N, f_N", "args_N.lr = KNOB"],
        "VALUE = f_N()",
        "args_N.lr",
    ),
    (
        "def f_N():\n    return 0\ndef g_N():\n    return f_N()",
        ["lib.f_N = lambda: KNOB"],
        "VALUE = lib.g_N()",
        "lib.g_N()",
    ),
    (
        "import collections\nlog_N = collections.defaultdict(list)",
        [],
        "VALUE = KNOB\nlib.log_N['loss'].append(VALUE)",
        "lib.log_N",
    ),
    ("rng_N = np.random.default_rng(KNOB)", [], "VALUE = int(lib.rng_N.integers(999))", "lib.rng_N.random()"),
]
# These draw unseeded numbers, so their values are invariants. Here `KNOB` may also come from a file.
_DRAWS = [
    ("", ["w_N = np.random.randn(KNOB)"], "w_N *= 2\nVALUE = len(w_N)\ns_N = w_N.sum()", "s_N == w_N.sum()"),
    (
        "",
        ["class C_N:\n    width = 1", "C_N.width = KNOB", "w_N = np.random.default_rng().random(C_N.width)"],
        "w_N += 1\nVALUE = len(w_N)",
        "len(w_N)",
    ),
    (
        "width_N = 1",
        ["lib.width_N = KNOB", "m_N = {'lr': lib.width_N, 'w': random.random()}"],
        "m_N['w'] += 1\nVALUE = m_N['lr']",
        "m_N['lr']",
    ),
    (
        "",
        ["df_N = pd.DataFrame({'a': range(KNOB)})\ndf_N = df_N.sample(frac=1)"],
        "VALUE = int(df_N.a.sum())\norder_N = list(df_N.a)",
        "(len(df_N), order_N == list(df_N.a))",
    ),
    (
        "",
        ["rows_N = list(range(20 + KNOB))\nrandom.shuffle(rows_N)", "a_N = rows_N[5:]\nb_N = rows_N[:5]"],
        "seen_N = sorted(a_N)\nVALUE = len(seen_N)",
        "sorted(seen_N + b_N)",
    ),
]


class Project:
    """A random project.

    Attributes
    ----------
    expressions : list of str
        The values that are compared after the last cell.
    growing : set of str
        The files to which each run of the job appends.
    undoes_outputs : bool
        Whether a plain cell removes or resets what the job wrote, so that the job cannot be reused.
    """

    def __init__(self, seed, samples):
        self.random = random.Random(seed)
        self.expressions = ["total"]
        self.growing = set()
        self.undoes_outputs = False
        self._samples = samples
        self._files = {name: text.encode() for name, text in formats.SCRIPTS.items()}
        self._module = [formats.IMPORTS]
        self._before = [formats.IMPORTS + "import lib, plots"]
        self._job = ["total = 0"]
        self._after = []
        self._edits = []
        self._number = 0

        inputs = [self._add_input, self._add_input, self._add_state, self._add_draw]
        for add in self.random.choices(inputs, k=self.random.randint(1, 3)):
            self._number += 1
            add(f"v_{self._number}")
            self._job.append(f"total += v_{self._number}")
            self.expressions.append(f"v_{self._number}")
        for add in self.random.choices([self._add_output] * 2 + [self._add_log], k=self.random.randint(0, 2)):
            self._number += 1
            add()
        self._add_unrelated()
        self._files["lib.py"] = "\n".join([*self._module, ""]).encode()
        self.cells = [*self._before, RUN + "\n".join(self._job), *self._after]

    def write(self, folder):
        """Create the project's folder. Each file is a second newer than the one before it."""
        folder.mkdir(parents=True)
        (folder.parent / "disk").mkdir()
        (folder / "linked").symlink_to("../disk")
        for age, (name, content) in enumerate(self._files.items()):
            _write(folder / name, content, modified_at=time.time() - _HOUR + age)

    def choose_edit(self):
        kinds = sorted({edit.kind for edit in self._edits})
        kind = self.random.choice(["none", *kinds])
        return self.random.choice([edit for edit in [NO_EDIT, *self._edits] if edit.kind == kind])

    def _choose(self, templates):
        """Return a suffix, and one of its templates."""
        return self.random.choice([(suffix, each) for suffix in templates for each in templates[suffix]])

    def _path_expression(self, path):
        """Return one of the ways in which a notebook spells a path."""
        folder = str(PurePosixPath(path).parent)
        name = PurePosixPath(path).name
        n = self._number
        definition, expression = self.random.choice([
            ("", repr(path)),
            (f"path_{n} = {path!r}", f"path_{n}"),
            (f"DIR_{n} = Path({folder!r})", f"str(DIR_{n} / {name!r})"),
            (f"dir_{n} = {folder!r}", f"os.path.join(dir_{n}, {name!r})"),
            (f"cfg_{n} = {{'data': {path!r}}}", f"cfg_{n}['data']"),
            (f"path_{n} = os.path.abspath({path!r})", f"path_{n}"),
        ])  # fmt: skip
        if definition:
            self._before.append(definition)
        return expression

    def _placed(self, template, value, path):
        """Return code that runs a template: directly, or in a function of the notebook or of its module."""
        place = "cell" if "!" in template else self.random.choice(["cell", "cell", "function", "module"])
        if place == "cell":
            return fill(template, value, self._path_expression(path))
        name = f"step_{self._number}"
        if place == "function":
            body = fill(template, "value", self._path_expression(path))
            definitions = self._before
            callee = name
        else:
            body = fill(template, "value", repr(path))
            definitions = self._module
            callee = f"lib.{name}"
        definitions.append(f"def {name}(value=None):\n{textwrap.indent(body, '    ')}\n    return value")
        return f"{callee}({value})" if value == "total" else f"{value} = {callee}()"

    def _reading(self, value):
        """Add a file or a folder, with its edits. Return the code that reads it."""
        stem = (
            self.random.choice(["", "data/", "data/raw/", "../shared/", "linked/", ".local/"])
            + f"in_{self._number}"
        )
        templates = self.random.choice([formats.READERS] * 3 + [formats.FOLDER_READERS] * 2)
        if self.random.random() < 0.15:
            templates = formats.OPTIONAL_READERS
        suffix, template = self._choose(templates)
        path = f"{stem}.{suffix}"
        if templates is formats.FOLDER_READERS:
            path = stem
            self._add_data(f"{stem}/a.{suffix}", 1)
            self._add_data(f"{stem}/b.{suffix}", 2)
            self._may_write("data", f"{stem}/c.{suffix}", 3)
            self._may_remove("data", f"{stem}/b.{suffix}")
            self._edits.append(
                Edit("data", f"touch {stem}/a", lambda root: os.utime(root / stem / f"a.{suffix}"))
            )
        elif templates is formats.READERS:
            self._add_data(path, 2)
        elif self.random.random() < 0.5:
            self._add_data(path, 2)
            self._may_remove("data", path)
        else:
            self._files[str(PurePosixPath(path).with_name("README"))] = b""
            self._may_write("data", path, 3)
        if "show" in template:
            self._may_replace("module", "scale.py", "FACTOR = 1", "FACTOR = 2")
            self._may_replace("module", "show.py", "print(", "print(1 + ")
        return self._placed(template, value, path)

    def _add_data(self, path, digit):
        self._files[path] = self._sample(path, digit)
        self._may_write("data", path, digit + 4)

    def _add_input(self, value):
        form = self.random.random()
        if form < 0.15:
            self._add_handle(value)
        elif form < 0.25:
            self._before.append(self._reading(value))
        else:
            self._job.append(self._reading(value))

    def _add_handle(self, value):
        suffix, (opening, reading) = self._choose(formats.OPENERS)
        handle = f"handle_{self._number}"
        path = f"{handle}.{suffix}"
        self._add_data(path, 2)
        self._before.append(f"{handle} = {fill(opening, value, self._path_expression(path))}")
        self._job.append(reading.replace("HANDLE", handle).replace("VALUE", value))

    def _add_state(self, value):
        self._add_part(self.random.choice(_STATES), value, knob=None)

    def _add_draw(self, value):
        knob = None
        if self.random.random() < 0.5:
            knob = f"n_{self._number}"
            code = self._reading(knob)
            self._before.append(code)
        self._add_part(self.random.choice(_DRAWS), value, knob)

    def _add_part(self, part, value, knob):
        module, before, job, expression = part
        literal = f"{self._number}07"

        def filled(text):
            return (
                text.replace("_N", f"_{self._number}")
                .replace("VALUE", value)
                .replace("KNOB", knob or literal)
            )

        self._module.append(filled(module))
        self._before += map(filled, before)
        self._job.append(filled(job))
        self.expressions.append(filled(expression))
        other = f"{self._number}08"
        if "KNOB" in module:
            self._may_replace("module", "lib.py", literal, other)
        elif knob is None:
            self._edits.append(Edit("cell", f"{literal} becomes {other}", old=literal, new=other))

    def _output_path(self, suffix):
        folder = self.random.choice(["", "", f"out_{self._number}/", f"runs_{self._number}/best/"])
        if folder:
            self._job.append(f"os.makedirs({folder!r}, exist_ok=True)")
        return f"{folder}result_{self._number}.{suffix}"

    def _add_output(self):
        suffix, template = self._choose(formats.WRITERS)
        path = self._output_path(suffix)
        self._job.append(self._placed(template, "total", path))
        self._may_write("output", path, 9)
        self._may_remove("output", path)
        form = self.random.random()
        if form < 0.1:
            self._before.append(f"Path({path!r}).unlink(missing_ok=True)")
            self.undoes_outputs = True
        elif form < 0.5:  # a later cell reads it, which may be another job
            value = f"v_{self._number}"
            header = self.random.choice(["", RUN])
            self._after.append(header + fill(self.random.choice(formats.READERS[suffix]), value, repr(path)))
            self.expressions.append(value)

    def _add_log(self):
        suffix, template = self._choose(formats.APPENDERS)
        path = f"log_{self._number}.{suffix}"
        if self.random.random() < 0.4:
            self._before.append(fill(formats.WRITERS[suffix][0], "0", repr(path)))
            self.undoes_outputs = True
        else:
            self.growing.add(path)
        self._job.append(self._placed(template, "total", path))
        self._may_write("output", path, 9)
        self._may_remove("output", path)

    def _add_unrelated(self):
        self._files["plots.py"] = b"COLOR = 'red'\n"
        self._files["notes/todo.txt"] = b"0"
        self._before.insert(self.random.randint(1, len(self._before)), "title = 'first'")
        self._may_replace("unrelated", "plots.py", "red", "blue")
        self._may_write("unrelated", "notes/todo.txt", 1)
        self._edits.append(Edit("unrelated", "another title", old="'first'", new="'second'"))

    def _sample(self, path, digit):
        return self._samples[path.rpartition(".")[2], digit]

    def _may_write(self, kind, path, digit):
        content = self._sample(path, digit)

        def keeping_time(root):  # as `cp -p`, `rsync` and `unzip` may
            file = root / path
            _write(
                file, content, modified_at=file.stat().st_mtime if file.exists() else time.time() - 2 * _HOUR
            )

        def replacing(root):  # as editors do
            _write(root / f"{path}~", content)
            (root / f"{path}~").replace(root / path)

        self._edits += [
            Edit(kind, f"write {digit} to {path}", lambda root: _write(root / path, content)),
            Edit(kind, f"write {digit} to {path}, with an old time", keeping_time),
            Edit(kind, f"move a file with {digit} to {path}", replacing),
        ]

    def _may_remove(self, kind, path):
        self._edits += [Edit(kind, f"remove {path}", lambda root: (root / path).unlink())] * 2

    def _may_replace(self, kind, path, old, new):
        def replace(root):
            (root / path).write_text((root / path).read_text().replace(old, new))

        self._edits.append(Edit(kind, f"{old!r} becomes {new!r} in {path}", replace))


def _write(path, content, modified_at=None):
    path = Path(os.path.normpath(path))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    if modified_at is not None:
        os.utime(path, (modified_at, modified_at))
