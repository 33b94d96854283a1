"""What a job's view of its project costs for each file, beside a plain kernel.

Run ``python benchmarks/job_files.py``. It prints microseconds of CPU time for each small file.
"""

import ast
import os
import tempfile

from jupyter_client.manager import start_new_kernel

WORK = """
import os, shutil, time
def each(action, names):
    began = time.thread_time()
    for name in names:
        action(name)
    return round((time.thread_time() - began) / len(names) * 1e6, 1)
def write(name):
    with open(name, "wb") as file:
        file.write(b"x" * 1000)
def read(name):
    with open(name, "rb") as file:
        file.read()
def work(folder):
    os.mkdir(folder)
    data = [f"data/{n}.jpg" for n in range(20_000)]
    own = [f"{folder}/{n}.bin" for n in range(2000)]
    return {"read": each(read, data), "stat": each(os.stat, data), "write": each(write, own)}
"""


def main():
    with tempfile.TemporaryDirectory() as top:
        os.makedirs(f"{top}/project/data")  # noqa: PTH103
        env = os.environ | {"LAKESHORE_HOME": f"{top}/home"}
        manager, client = start_new_kernel(cwd=f"{top}/project", env=env)

        def run(code):
            reply = client.execute_interactive(code, user_expressions={"it": "it"}, output_hook=id)["content"]
            return ast.literal_eval(reply["user_expressions"]["it"]["data"]["text/plain"])

        try:
            run(WORK + "it = each(write, [f'data/{n}.jpg' for n in range(20_000)])")
            print("plain", run("it = work('plain')"))
            run("%load_ext lakeshore\n%lakeshore worker start gpu")
            print("job  ", run("%%lakeshore submit gpu --wait -q -r it\njob = work('job')"))
        finally:
            manager.shutdown_kernel()
            client.stop_channels()


if __name__ == "__main__":
    main()
