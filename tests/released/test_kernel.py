"""A durable kernel that 43802ecd has saved comes back, with its output.

``kernels.tar.gz`` has the directory of a stopped kernel that had run these cells::

    import random, dataclasses, httpx, numpy as np, pandas as pd
    random.seed(1)

    @dataclasses.dataclass
    class Config:
        lr: float
        def scaled(self): return self.lr * scale
    scale, config = 2, Config(0.25)

    w = np.zeros(300_000)
    model = {'w': w, 'head': w[:2]}
    df = pd.DataFrame({'a': [1, 2, 3]})
    rows = [{'id': n} for n in range(3000)]

    squares = (n * n for n in range(9))
    next(squares), next(squares)
    client = httpx.Client(base_url='http://localhost/v1', trust_env=False)

    print('the stored', 'output')
"""

import subprocess

import pytest
from kernel_front import notebooks
from released.stores import FIFTH, runs_stored_functions

CELLS = {
    "classes": "scale = 4\nconfig.scaled(), isinstance(config, Config)",
    "data": "w[0] = 7\nmodel['w'] is w, model['head'].tolist(), int(df.a.sum()), rows[-1]",
    "state": "next(squares), random.randrange(100), str(client.base_url)",
}


@pytest.mark.slow
@runs_stored_functions
def test_a_released_kernel_is_restored(home, tmp_path):
    subprocess.run(["tar", "-xmf", FIFTH / "kernels.tar.gz", "--no-same-owner", "-C", home], check=True)
    (record,) = home.glob("kernels/*.record")
    with notebooks(tmp_path, home) as open_notebook:
        nb = open_notebook()
        nb.ok(f"%lakeshore kernel restore {record.stem}")
        today = [f"> {name}: {nb.ok(code)}" for name, code in CELLS.items()]
        today.append(f"> output: {'the stored output' in nb.run('%lakeshore kernel output').text}")
    assert today == (FIFTH / "kernels.txt").read_text("utf-8").splitlines()
