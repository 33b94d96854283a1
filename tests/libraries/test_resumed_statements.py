"""Statements that call a model for each row keep their answers, whatever else the calls do."""

import pytest
from support.long_cells import long_cells

pytest.importorskip("openai")
pytest.importorskip("pandas")

ASK = """
import asyncio, random
from concurrent.futures import ThreadPoolExecutor
from openai import AsyncOpenAI, OpenAI
client = OpenAI()
rows = [{"role": "user", "content": f"row {n}"} for n in range(12)]
def ask(client, row):
    return work(client.chat.completions.create(model="mock", messages=[row]))
async def ask_later(client, limit, row):
    async with limit:
        return work(await client.chat.completions.create(model="mock", messages=[row]))
async def main():
    limit = asyncio.Semaphore(2)
    async with AsyncOpenAI() as client:
        return await asyncio.gather(*[ask_later(client, limit, row) for row in rows])
"""
COUNT = """
import pandas as pd, random, tqdm
tqdm.tqdm.pandas()
df, rng, seen = pd.DataFrame({"a": range(8)}), random.Random(0), []
def count(n):
    seen.append(work(n))
    with open("seen.txt", "a") as file:
        print(n, file=file)
    return rng.random()
def extend(row):
    row["a"] = int(count(row.a) * 100)
    return row
"""


@pytest.fixture(scope="module")
def long(tmp_path_factory):
    with long_cells(tmp_path_factory.mktemp("long")) as compare:
        yield compare


@pytest.mark.long
@pytest.mark.parametrize(
    "cell",
    [
        "result = [ask(client, row) for row in rows]",
        "with ThreadPoolExecutor(2) as pool:\n    result = list(pool.map(ask, [client] * 12, rows))",
        "result = await main()",
    ],
)
def test_the_answers_of_a_client_are_kept(long, cell):
    assert "environment variable" not in long(ASK, cell).text


@pytest.mark.long
def test_an_apply_resumes_with_all_effects_of_its_calls(long):
    cell = "df['b'] = df.a.progress_apply(count)\nresult = df.apply(extend, axis=1)"
    outcome = long(COUNT, cell, check="result.to_dict(), seen, open('seen.txt').read()", crash=[6, 15])
    assert outcome.n_repeated == 2
