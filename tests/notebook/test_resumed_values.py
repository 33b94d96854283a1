"""The values of a job are the same after it has resumed."""

from support.projects import project
from support.resuming import ALWAYS, same_as_plain, times_run

START = """
import pandas as pd
from PIL import Image
Image.new('RGB', (4, 3)).save('photo.png')
known, photos = set(), []
class Logged:
    def __init__(self, inner): self.inner = inner
    def __getattr__(self, name): return getattr(self.inner, name)
class Forgetful:
    def __getstate__(self): return {}
"""
CELL = """
words = {f'w{n}' for n in range(5000)}
known.update(map(str, range(500)))
known -= set(map(str, range(0, 500, 3)))
orders = list(words), list(known)
scores, counter, table, photo = Logged([]), Forgetful(), pd.DataFrame({'x': [1]}), Image.open('photo.png')
photos.append(photo)
counter.n = table.n = 1
for step in range(4):
    reached(step, 2)
    scores.append(step)
    counter.n += 1
photos.pop().verify()
result = orders == (list(words), list(known)), scores.inner, counter.n, table.n
del scores, photo
"""


def test_values_whose_own_pickles_would_change_them(tmp_path):
    with project(tmp_path) as start:
        kernel = start(**ALWAYS)
        same_as_plain(kernel, START, CELL, "result")
        assert times_run(kernel, 0) == 1
