"""The worker in a notebook's kernel: what bodies print, log, display and draw reaches no cell."""

import nbclient
import nbformat
import pytest

CELLS = {
    "define": """
import logging, sys, threading
logging.basicConfig()
from lakeshore import Dispatch, SyncQueue, run, thunk
q = SyncQueue("gpu", dispatch=Dispatch(":memory:"))
worker = q.worker()

def job():
    import logging, sys, threading, warnings
    print("PRINTED")
    print("ERRED", file=sys.stderr)
    logging.warning("LOGGED")
    warnings.warn("WARNED")
    thread = threading.Thread(target=print, args=("THREADED",))
    thread.start()
    thread.join()
    display({"shown": 1})
    run.display("by run")
    return 5

async def numbers():
    import asyncio
    await asyncio.sleep(0.01)
    yield 1

def draw(show):
    import matplotlib.pyplot as plt
    plt.plot([1, 2, 3])
    if show:
        plt.show()

def bar():
    from tqdm.auto import tqdm
    for _ in tqdm(range(3)):
        pass

def log_of(function, *args):
    inv = q.submit(thunk(function, *args))
    q.result(inv)
    return list(q.logs(inv))

def figures():
    return [sorted(item.get("display", item)) for show in (False, True) for item in log_of(draw, show)]
""",
    "run": "first = q.submit(thunk(job)); print(q.result(first))",
    "capture": "%%capture captured\nsecond = q.submit(thunk(job)); q.result(second); print('mine')",
    "captured": "print(repr(captured.stdout), repr(captured.stderr), captured.outputs)",
    "logs": "for inv in (first, second):\n    for item in q.logs(inv): print(item)",
    "stream": "print(list(q.stream(q.submit(thunk(numbers)))))",
    "figures": "print(figures())",
    "bar": "print('100%' in ''.join(item['text'] for item in log_of(bar)))",
    "own figure": """
import matplotlib.pyplot as plt
plt.plot([3, 2])
print(figures(), len(plt.gca().lines))
""",
    "stop": "before = type(sys.stdout.original)\nprint(worker.stop(), type(sys.stdout) is before)",
}


def test_output_of_a_job_reaches_no_cell(home):
    pytest.importorskip("matplotlib")
    cells = [nbformat.v4.new_code_cell(cell) for cell in CELLS.values()]
    notebook = nbformat.v4.new_notebook(cells=cells)
    nbclient.NotebookClient(notebook, timeout=60, kernel_name="python3").execute()
    outputs = {name: list(cell.outputs) for name, cell in zip(CELLS, notebook.cells, strict=True)}
    (figure,) = (output for output in outputs["own figure"] if output.output_type != "stream")
    assert "image/png" in figure.data
    outputs["own figure"].remove(figure)
    printed = {name: "".join(output.text for output in found) for name, found in outputs.items()}
    logs, two = printed.pop("logs"), [["image/png", "text/plain"]] * 2
    assert printed == {
        "define": "",
        "run": "5\n",
        "capture": "",
        "captured": "'mine\\n' '' []\n",
        "stream": "[1]\n",
        "figures": f"{two}\n",
        "bar": "True\n",
        "own figure": f"{two} 1\n",
        "stop": "True True\n",
    }
    for word in ("PRINTED", "ERRED", "LOGGED", "WARNED", "THREADED", "'shown'", "by run"):
        assert logs.count(word) >= 2, word
