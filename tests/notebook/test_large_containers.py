"""Large containers behave as in a plain kernel, also in a worker's live process and after a restart."""

import pytest
from running import RUN, project
from tangles import notebook_for

pytestmark = pytest.mark.slow

CHECK = "import zlib; zlib.crc32(repr(picture([a, b, c, held_, words])).encode())"


@pytest.fixture
def start(tmp_path):
    with project(tmp_path) as start:
        yield start


def test_jobs_and_plain_cells_take_turns(start):
    k = start()
    for seed in range(2):
        set_up = notebook_for(seed, 400) + "words = set(range(2000))"
        cells = [f"change({seed * 10 + n}, [a, b, c]); words.remove({n})" for n in range(5)]
        expected = k.ok(set_up, *cells, CHECK)
        mixed = [cell if n == 2 else RUN + cell for n, cell in enumerate(cells)]
        assert k.ok(set_up, *mixed, CHECK) == expected


def test_which_of_two_equal_parts_a_variable_is_counts(start):
    def run_all(index):
        set_up = f"import os; rows = [[0] for _ in range(1000)]; row = rows[{index}]"
        cell = RUN + "row[0] = 1; found = rows.index([1]); token = os.urandom(8).hex()"
        return eval(start().ok(set_up, cell, "found, rows.index([1]), token"))

    first = run_all(3)
    assert run_all(3) == first
    assert run_all(4)[:2] == (4, 4)
