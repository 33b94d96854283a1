"""Large containers behave as in a plain kernel, also in a worker's live process and after a restart."""

import pytest
from support.cells import HOLD, RUN
from support.projects import project
from support.tangles import notebook_for

pytestmark = pytest.mark.slow

CHECK = "import zlib; zlib.crc32(repr(picture([a, b, c, held_, words])).encode())"


@pytest.fixture
def start(tmp_path):
    with project(tmp_path, reuses=True) as start:
        yield start


@pytest.mark.long
def test_jobs_and_plain_cells_take_turns(start):
    k = start()
    for seed in range(2):
        set_up = notebook_for(seed, 400) + "words = set(range(2000))"
        cells = [f"change({seed * 10 + n}, [a, b, c]); words.remove({n})" for n in range(5)]
        expected = k.ok(set_up, *cells, CHECK)
        mixed = [cell if n == 2 else RUN + cell for n, cell in enumerate(cells)]
        assert k.ok(set_up, *mixed, CHECK) == expected


@pytest.mark.long
def test_which_of_two_equal_parts_a_variable_is_counts(start):
    def run_all(index):
        set_up = f"import os; rows = [[0] for _ in range(1000)]; row = rows[{index}]"
        cell = RUN + "row[0] = 1; found = rows.index([1]); token = os.urandom(8).hex()"
        return eval(start().ok(set_up, cell, "found, rows.index([1]), token"))

    first = run_all(3)
    assert run_all(3) == first
    assert run_all(4)[:2] == (4, 4)


RECORDS = """
import collections, dataclasses, datetime
@dataclasses.dataclass
class Row:
    id: int
    meta: dict
@dataclasses.dataclass(slots=True, frozen=True)
class Slim:
    id: int
    meta: dict
Pair = collections.namedtuple("Pair", "id meta")
def meta(row): return row["meta"] if type(row) is dict else row[1] if type(row) is tuple else row.meta
common = {"n": 0}
"""
SHAPES = {
    "dicts": "[{'id': i, 'meta': {'n': 0}} for i in range(30_000)]",
    "instances": "[Row(i, {'n': 0}) for i in range(30_000)]",
    "slots": "[Slim(i, {'n': 0}) for i in range(30_000)]",
    "tuples": "collections.defaultdict(list, {i: ((), {'n': 0}) for i in range(30_000)})",
    "named": "{i: Pair(datetime.date.min, {'n': 0}) for i in range(30_000)}",
}
ALIASES = [
    ("row = rows[5]", "meta(row)['n'] = 1"),
    ("part = meta(rows[6])", "part['n'] = 2"),
    ("meta(rows[7])['n'] = 0.0", "pass"),
]


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    with project(tmp_path_factory.mktemp("records")) as start:
        yield start()


def version(kernel):
    """Return what identifies the stored groups, in a cell that does not fetch them."""
    return kernel.ok("%versions")


def hold(kernel, cell):
    magic = """
from lakeshore.cell_jobs.client.apply_result import held_variables_of
versions = lambda line: sorted(held_variables_of(get_ipython()).groups)
get_ipython().register_magic_function(versions, magic_name="versions")
"""
    kernel.ok("%reset -f", RECORDS, magic, RUN + cell)
    assert version(kernel) != "[]"


@pytest.mark.variants("dicts")
@pytest.mark.parametrize("shape", SHAPES)
def test_many_records_stay_with_the_worker_and_keep_their_aliases(kernel, shape):
    hold(kernel, f"rows = {SHAPES[shape]}")
    first = version(kernel)
    kernel.ok(RUN + "rows[0]", RUN + "keys = [key for i in range(9) for key in meta(rows[i])]")
    assert version(kernel) == first
    if shape in ("dicts", "instances", "slots"):  # the next job loads them from the store
        kernel.ok("%lakeshore release", RUN + "rows[1]")
        assert version(kernel) == first
    kernel.ok(*(RUN + cell for cell, _ in ALIASES), *(change for _, change in ALIASES))
    check = "[meta(rows[i])['n'] for i in range(4, 8)], len(rows)"
    assert kernel.ok(check) == "([0, 1, 2, 0.0], 30000)"
    assert kernel.ok(f"type(rows) is type({SHAPES[shape]})") == "True"


@pytest.mark.variants(first=1)
@pytest.mark.parametrize("equal", ["rows[20_000]['meta']", "common", "others[3]['meta']", "large[1]"])
def test_replacing_a_part_by_an_equal_object_is_a_change(kernel, equal):
    dicts = SHAPES["dicts"]
    hold(kernel, f"rows = {dicts}; others = {dicts}; large = [bytes(40_000_000), dict(n=0)]")
    assert kernel.ok(RUN + f"rows[1]['meta'] = {equal}", f"rows[1]['meta'] is {equal}") == "True"


@pytest.mark.long
def test_a_part_that_moves_to_another_large_variable_is_still_shared(kernel):
    hold(kernel, f"rows = {SHAPES['dicts']}; large = [bytes(40_000_000)]")
    assert kernel.ok(RUN + "large.append(rows[9])", "large[1] is rows[9]") == "True"


@pytest.mark.variants("instances")
@pytest.mark.parametrize("shape", ["dicts", "instances"])
def test_a_job_changes_each_record_of_the_notebook_in_place(kernel, shape):
    kernel.ok("%reset -f", RECORDS, f"rows = {SHAPES[shape]}[:3000]; kept = meta(rows[7])")
    kernel.ok(RUN + "new = []\nfor row in rows: meta(row)['new'] = new")
    kernel.ok(RUN + "for i, row in enumerate(rows): meta(row)['n'] = i")
    assert kernel.ok("kept, kept['new'] is new, row is rows[-1]") == "({'n': 7, 'new': []}, True, True)"


@pytest.mark.long
def test_jobs_and_plain_cells_change_the_slots_of_each_record(kernel):
    set_up = "rows = [Slim(i, common) for i in range(1200)]; kept = rows[7]"
    change = "for row in rows: object.__setattr__(row, 'id', row.id * 2)"
    check = "kept, sum(row.id for row in rows), kept.meta is common"
    expected = kernel.ok("%reset -f", RECORDS, set_up, change, change, change, check)
    assert kernel.ok(set_up, RUN + change, change, RUN + change, check) == expected


@pytest.mark.long
@pytest.mark.parametrize("shape", ["dicts", "instances"])
def test_aliases_survive_a_fetch_between_an_interrupt_and_the_attachment(kernel, shape):
    hold(kernel, f"rows = {SHAPES[shape]}; first = rows[0]")
    for name in ("runs", "go"):
        (kernel.folder / name).unlink(missing_ok=True)
    cell = RUN + HOLD + "for row in rows: meta(row)['n'] += 1"
    assert kernel.run(cell, then=kernel.interrupt).error == "Detached"
    kernel.ok("late = rows[1]")
    seen = kernel.run(cell, then=(kernel.folder / "go").touch, once="attached")
    assert "`late` still holds the old object" in seen.text
    assert kernel.ok("meta(first), first is rows[0]") == "({'n': 1}, True)"
    assert kernel.ok(RUN + "first is rows[0], type(first) in (dict, Row)") == "(True, True)"
