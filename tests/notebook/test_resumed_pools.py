"""Pools and asyncio tasks keep their finished calls when their job is killed."""

import pytest
from support.long_cells import long_cells

START = """
import asyncio, multiprocessing, shutil
from asyncio import gather
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor, as_completed
from multiprocessing.pool import ThreadPool
from joblib import Parallel, delayed
from tqdm.asyncio import tqdm_asyncio
from tqdm.contrib.concurrent import thread_map
items = range(10)
def using(pool, use):
    with pool:
        return list(use(pool))
async def grade(n):
    await asyncio.sleep(n / 100)
    return work(n) * 2
async def limited(limit, coroutine):
    async with limit:
        return await coroutine
async def grouped():
    limit = asyncio.Semaphore(2)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(limited(limit, grade(n))) for n in items]
    return [task.result() for task in tasks]
"""


@pytest.fixture(scope="module")
def long(tmp_path_factory):
    with long_cells(tmp_path_factory.mktemp("pools")) as compare:
        yield compare


@pytest.mark.quick
def test_a_thread_pool_outlasts_its_worker(long):
    cell = "with ThreadPoolExecutor(2) as pool:\n    result = list(pool.map(work, range(20)))"
    assert "`ThreadPoolExecutor` kept" in long(START, cell, victim="worker").text


@pytest.mark.long
def test_threads(long):
    submitted = "lambda pool: as_completed([pool.submit(lambda n=n: work(n)) for n in items])"
    long.keeps_all(
        START,
        f"sorted(future.result() for future in using(ThreadPoolExecutor(2), {submitted}))",
        "thread_map(work, items, max_workers=2)",
        "using(ThreadPool(2), lambda pool: pool.map(work, items))",
        "Parallel(2, prefer='threads')([delayed(work)(n) for n in items])",
        "Parallel()(delayed(work)(x=n) for n in items)",
    )


def test_processes(long):
    long.keeps_all(
        START + "fork = multiprocessing.get_context('fork')",
        "using(ProcessPoolExecutor(2, fork), lambda pool: pool.map(work, items))",
        "using(fork.Pool(2), lambda pool: pool.imap(work, items))",
        "using(fork.Pool(2), lambda pool: [r.get() for r in [pool.apply_async(work, [n]) for n in items]])",
        "sorted(Parallel(2, return_as='generator_unordered')(delayed(work)(n) for n in items))",
    )


def test_tasks(long):
    outcome = long.keeps_all(
        START,
        "await gather(*map(grade, items))",
        "await tqdm_asyncio.gather(*map(grade, items))",
        "await asyncio.wait_for(grouped(), 600)",
        "await gather(*[asyncio.to_thread(work, n) for n in items])",
    )
    assert "never awaited" not in outcome.text


@pytest.mark.long
def test_many_tasks_that_ask_a_server_are_kept(long):
    ask = "async def ask(n):\n    return work(n) if n % 25 == 0 else n"
    long.keeps_all(START + ask, "await gather(*map(ask, range(250)))")


@pytest.mark.long
def test_processes_write_their_files_again(long):
    save = "def save(path):\n    with open(path, 'w') as file:\n        return file.write(work('x'))"
    tasks = "delayed(save)(os.path.abspath(f'out/{n}')) for n in items"
    cell = f"first = work(0)\nshutil.rmtree('out', True), os.mkdir('out'), Parallel(2)({tasks})"
    outcome = long(START + save, cell, check="sorted(os.listdir('out'))", resumes=False)
    assert "they write files" in outcome.text


@pytest.mark.long
def test_errors_and_cancellations_are_unchanged(long):
    cell = """
task = asyncio.create_task(grade(1))
task.cancel()
result = task.get_coro().__name__, repr(await gather(task, grade('x'), return_exceptions=True))
processes = ProcessPoolExecutor(2, multiprocessing.get_context('fork'))
result += tuple(using(processes, lambda pool: [repr(pool.submit(int, 'x').exception())]))
del task, processes
"""
    assert "never awaited" not in long(START, cell, crash=False).text


@pytest.mark.long
@pytest.mark.parametrize("clear", ["shutil.rmtree('out', True)", "os.system('rm -rf out')"])
def test_calls_whose_native_files_are_gone_run_again(long, clear):
    pytest.importorskip("pyarrow")
    save = "import pyarrow\ndef save(n):\n    pyarrow.create_memory_map(f'out/{work(n)}', 1).close()"
    cell = f"{clear}, os.mkdir('out'), using(ThreadPoolExecutor(2), lambda pool: pool.map(save, items))"
    outcome = long(START + save, cell, check="sorted(os.listdir('out'))", crash=[8, 16], resumes=False)
    assert "is gone" in outcome.text
