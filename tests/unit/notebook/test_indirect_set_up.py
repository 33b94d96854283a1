"""An attribute of a library is recorded however the function that assigns it is reached."""

import calendar
import sys

import pytest

from lakeshore.cells.resume.process.addresses import Address
from lakeshore.cells.set_up import recorder
from lakeshore.cells.set_up.record import current

DEFINITIONS = """
import calendar, collections, functools, types
def allow():
    calendar.EPOCH = 7
class Step:
    def run(self):
        allow()
class Pipeline:
    __slots__ = ('steps',)
    def __init__(self, *steps):
        self.steps = steps
    def run(self):
        for step in self.steps:
            step()
"""


@pytest.mark.parametrize(
    ("holder", "call"),
    [
        ("steps = [allow]", "for step in steps:\n    step()"),
        (
            "steps = {'rows': [[n] for n in range(50_000)], 'hooks': {'a': (allow,)}}",
            "steps['hooks']['a'][0]()",
        ),
        ("steps = [[n] for n in range(50_000)] + [allow]", "steps[-1]()"),
        ("steps = [0] * 50_000 + [lambda: setattr(calendar, 'EPOCH', 7)]", "steps[-1]()"),
        ("import own_steps\nsteps = [0] * 50_000 + [own_steps.Step()]", "steps[-1].run()"),
        ("steps = {allow: 1}", "[step() for step in steps]"),
        ("steps = collections.deque([lambda: allow()])", "steps.pop()()"),
        ("steps = [lambda: setattr(calendar, 'EPOCH', 7)]", "steps[0]()"),
        ("def run():\n    import os.path as p, calendar as c\n    c.EPOCH = 7", "run()"),
        (
            "import own_steps\ndef run():\n    from own_steps import Step, calendar as c\n    c.EPOCH = 7",
            "run()",
        ),
        ("steps = iter([allow])", "next(steps)()"),
        ("steps = [Step()]", "steps[0].run()"),
        ("config = types.SimpleNamespace(hook=allow)", "config.hook()"),
        ("run = Pipeline(allow).run", "run()"),
        ("run = functools.partial(lambda f: f(), allow)", "run()"),
        ("def run(steps=(allow,)):\n    steps[0]()", "run()"),
        ("names = ['allow']", "for name in names:\n    globals()[name]()"),
        ("import own_steps\nplugins = [own_steps]", "for each in plugins:\n    each.allow()"),
        ("import own_steps", "getattr(own_steps, 'allow')()"),
    ],
)
def test_the_assignment_is_recorded(nb, monkeypatch, tmp_path, holder, call):
    (tmp_path / "own_steps.py").write_text(DEFINITIONS)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(calendar, "EPOCH", 1970, raising=False)
    monkeypatch.setattr(current, "originals", {})
    monkeypatch.setattr(recorder, "_assignable", set())
    try:
        nb(DEFINITIONS + holder)
        nb(call)
    finally:
        sys.modules.pop("own_steps", None)
    assert current.originals == {Address("calendar", ("EPOCH",)): 1970}
