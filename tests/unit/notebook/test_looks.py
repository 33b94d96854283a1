"""Which statements count as a change of a random value that is too large to compare."""

import pytest

from lakeshore.cell_jobs.client.session import session_of

pytestmark = pytest.mark.slow

SET_UP = """
import queue, types, numpy as np, pandas as pd, torch
model = torch.nn.Sequential(torch.nn.Linear(1500, 1500).bfloat16())
models = {'a': model}
holder = types.SimpleNamespace(net=model, show=model.double)
show = model.double
def convert(each):
    return each.double()
w = np.random.rand(600_000)
df = pd.DataFrame({'a': np.random.rand(600_000)})
waiting = queue.Queue()
waiting.put(np.random.rand(600_000))
state = {'rows': iter(np.random.rand(600_000))}
"""


@pytest.fixture
def changes(nb):
    pytest.importorskip("torch")
    pytest.importorskip("pandas")
    nb(SET_UP)
    variables = session_of(nb.shell).lineage.variables

    def check(name, statement):
        before = variables.entry(name).trace.history
        nb(statement)
        return variables.entry(name).trace.history != before

    return check


def test_a_harmless_name_does_not_hide_a_change(changes):
    cases = [
        ("model", "model.float()"),
        ("model", "model.type(torch.float64)"),
        ("model", "print(model[0].float())"),
        ("model", "model[-1].cpu().float()"),
        ("model", "other = model.float()"),
        ("model", "holder.net.float()"),
        ("model", "models.get('a').float()"),
        ("model", "for each in models.values():\n    each.float()"),
        ("model", "for key in models:\n    net = models[key]\n    net.float()"),
        ("model", "[layer.float() for layer in model]"),
        ("model", "torch.nn.Module.float(model)"),
        ("model", "show()"),
        ("model", "holder.show()"),
        ("model", "list(filter(convert, [model]))"),
        ("model", "list(filter(lambda m: m.float(), [model]))"),
        ("w", "np.abs(w, w)"),
        ("w", "w.round(2, w)"),
        ("waiting", "waiting.get()"),
        ("state", "next(state['rows'])"),
    ]
    assert [case for case in cases if not changes(*case)] == []


def test_a_look_is_no_change(changes):
    cases = [
        ("model", "print(type(model), float(model[0].weight.detach().sum()))"),
        ("model", "model[0].weight.float().mean().item()"),
        ("model", "holder.net[0].weight.data[:2].cpu().float().numpy()"),
        ("model", "model[0].weight.type()"),
        ("model", "round(sum(p.numel() for p in model.parameters()) / 1e6, 2)"),
        ("model", "for name, p in model.named_parameters():\n    print(name, p.float().cpu().std())"),
        ("model", "display(list(models.keys()), torch.mean(model[0].bias))"),
        ("w", "print('{}'.format(np.round(np.abs(w).mean(), 2)), np.median(w))"),
        ("df", "df.head().groupby('a').a.agg('count').describe()"),
        ("df", "df['a'].sample(3).round(2).tolist(), ', '.join(df.columns)"),
    ]
    assert [case for case in cases if changes(*case)] == []
