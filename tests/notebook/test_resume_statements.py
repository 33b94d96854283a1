"""A job that is killed within one long statement keeps its finished items."""

import pytest
from support.long_cells import long_cells


@pytest.fixture(scope="module")
def long(tmp_path_factory):
    with long_cells(tmp_path_factory.mktemp("long"), ROWS_TOKEN="sk-9f8e7d6c5b4a39281706f5e4") as compare:
        yield compare


@pytest.mark.quick
def test_a_comprehension_resumes_with_all_effects_of_its_items(long):
    ask = """
import random
from tqdm import tqdm
random.seed(0)
tokens = 0
def ask(n):
    global tokens
    tokens += n
    print("asked", n)
    with open("answers.txt", "a") as file:
        print(n, file=file)
    return work(n) + random.random()
"""
    cell = "result = [ask(n) for n in tqdm(range(10))]"
    outcome = long(ask, cell, check="result, tokens, open('answers.txt').read()", crash=[3, 9])
    assert outcome.n_repeated == 2
    assert "with 7 finished items" in outcome.text


@pytest.mark.variants(first=1)
@pytest.mark.parametrize(
    "cell",
    [
        "result = {n: work(n) ** 2 for n in range(10)}",
        "%%time\nresult = list(map(work, range(10)))",
        "async def ask(n): return work(n)\nresult = [await ask(n) for n in range(10)]",
    ],
)
def test_a_statement_resumes_after_its_worker_has_died(long, cell):
    assert long(cell, victim="worker").n_repeated == 1


@pytest.mark.long
def test_a_loop_within_async_with_resumes(long):
    cell = "async with httpx.AsyncClient() as c:\n result = [work((await c.get(URL)).text) for _ in 'abcde']"
    assert long("import httpx", cell).n_repeated == 1


def test_the_journal_stores_no_credential(long):
    start = """
import httpx, lakeshore, pathlib
from concurrent.futures import ThreadPoolExecutor
client = httpx.Client(base_url=URL, headers={"Authorization": "Bearer " + os.environ["ROWS_TOKEN"]})
def check_store():
    files = filter(os.path.isfile, pathlib.Path(os.environ["LAKESHORE_HOME"]).rglob("*"))
    batches = [data for data in map(pathlib.Path.read_bytes, files) if f"/row/{7}".encode() in data]
    assert batches and not any(os.environ["ROWS_TOKEN"].encode() in data for data in batches)
"""
    cell = """
with ThreadPoolExecutor(2) as pool:
    replies = list(pool.map(lambda n: work(client.get(f"/row/{n}")), range(12)))
    if lakeshore.run.invocation_id: check_store()
"""
    long(start, cell, check="[reply.text for reply in replies]")
