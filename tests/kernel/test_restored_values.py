"""A restored value is the same as before, or it is named. Saving leaves the live values as they are."""

import pytest

SETS = """
import collections, random
words = {f'w{n}' for n in range(5000)}
words -= {f'w{n}' for n in range(0, 5000, 7)}
words.pop()
frozen = frozenset(map(str, range(300)))
near = {n: {random.randrange(10**6) for _ in range(n % 40)} for n in range(300)}
nested = [collections.defaultdict(set, a=set(each)) for each in near.values()]
"""
CLASSES = """
import threading, numpy as np, pandas as pd
class Logged:
    def __init__(self, inner): self.inner = inner
    def __getattr__(self, name): return getattr(self.inner, name)
class Careless:
    def __getstate__(self):
        del self.lock, self.calls
        return vars(self)
class Reset:
    def __setstate__(self, state): vars(self).update(state, calls=0)
class Doubled:
    def __init__(self, x): self.x = 2 * x
    def __reduce__(self): return Doubled, (self.x,)
class Point(tuple):
    def __new__(cls, x, y): return super().__new__(cls, (x, y))
class Tree(collections.defaultdict):
    def __init__(self): super().__init__(Tree)
class Node:
    def __init__(self, name): self.name, self.near = name, {}
    def __hash__(self): return hash(self.name)
    def __reduce__(self): return Node, (self.name,), {'near': self.near}
node = Node('a')
node.near[node] = 1
class Measured(np.ndarray):
    unit = None
scores = [Logged([n, n]) for n in range(2000)]
careless, reset, doubled, point, tree = Careless(), Reset(), Doubled(1), Point(1, 2), Tree()
careless.lock = threading.Lock()
lengths, table = np.arange(3).view(Measured), pd.DataFrame({'x': [1]})
careless.calls = reset.calls = tree[1][2].tag = lengths.unit = table.source = 7
"""
LEFTOVERS = """
import multiprocessing, re, subprocess
matches = [*re.finditer('(a)|b', 'xabab'), re.fullmatch('a+?', 'aaa')]
thread, process = threading.Thread(target=int), multiprocessing.Process(target=int)
thread.start(); thread.join(); process.start(); process.join()
child = subprocess.Popen(['echo', 'a'], stdout=subprocess.PIPE, text=True)
list(child.stdout); child.wait()
"""
LIBRARIES = """
import bs4, numpy as np, pandas as pd, polars as pl
import plotly.graph_objects as go, statsmodels.formula.api as smf
from matplotlib.figure import Figure
def half(x): return x / 2
doses = pd.DataFrame({'dose': [1.0, 2, 3, 4], 'effect': [2.0, 4, 7, 8]})
fit = smf.ols('effect ~ center(half(dose))', doses).fit()
doses['dose'] *= 1000
page = bs4.BeautifulSoup('<p></p>' * 300 + 'text<nav>menu</nav>', 'html.parser')
menu = page.nav
chart = go.Figure(go.Scatter(y=np.arange(2)))
trace = chart.data[0]
image = Figure().subplots().imshow([[1, 2]])
bar = image.figure.colorbar(image)
factor = 1
scaled = pl.lit(2).map_elements(lambda x: x * factor, return_dtype=pl.Int64)
"""
FRAGILE = """
import sys
from PIL import Image
files = ['a.jpg', 'a.png', 'a.gif', 'a.webp']
for file in files: Image.new('RGB', (4, 3)).save(file)
photos = list(map(Image.open, files))
sys.setrecursionlimit(10**6)
class Site: pass
sites, chain = {Site() for _ in range(50)}, None
for _ in range(200_000): chain = [chain]
"""


def test_values_of_plain_python_are_the_same(notebook):
    nb = notebook()
    same = (
        "hash(str([words, frozen, near, nested])), scores[5].count(5), doubled.x, point, matches,"
        "thread.is_alive(), process.exitcode, child.poll(), node.near[node]"
    )
    before = nb.ok(SETS, CLASSES, LEFTOVERS, same)
    nb.wait_until_saved()
    assert nb.survey().missing == {}
    nb.kill()
    assert nb.ok(same) == before
    assert nb.ok("{careless.calls, reset.calls, tree[1][2].tag, lengths.unit, table.source}") == "{7}"


def test_objects_of_libraries_stay_connected(notebook):
    for library in ("bs4", "polars", "plotly", "statsmodels"):
        pytest.importorskip(library)
    nb = notebook()
    nb.ok(LIBRARIES)
    nb.wait_until_saved()
    assert nb.survey().missing == {}
    nb.kill()
    assert (
        "order" not in nb.run("menu.decompose(); trace.name = 'new'; image.set_clim(0, 9); factor = 5").text
    )
    assert nb.ok("fit.predict(pd.DataFrame({'dose': [2.0]})).round(3).tolist()") == "[4.2]"
    assert nb.ok("page.get_text(), chart.data[0].name, chart.data[0].y.tolist()") == "('text', 'new', [0, 1])"
    assert nb.ok("int(bar.ax.get_ylim()[1]), pl.select(scaled).item()") == "(9, 10)"


@pytest.mark.long
def test_saving_harms_nothing_and_names_what_differs(notebook):
    nb = notebook()
    nb.ok(FRAGILE)
    nb.wait_until_saved()
    assert nb.survey().missing.keys() == {"chain"}
    assert nb.ok("len(chain), all(photo.fp and photo._im is None for photo in photos)") == "(1, True)"
    nb.kill()
    seen = nb.run("[photo.convert('L').size for photo in photos] == [(4, 3)] * 4")
    assert seen.value == "True"
    assert "`sites`" in seen.text
