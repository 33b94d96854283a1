"""Jobs, GPUs and packages within a kernel on a lab machine."""

import pytest
from support.cells import GATE
from support.kernel_uses import use_lakeshore, wheel_cell
from support.lab_machine import SYSTEM_PYTHON
from support.waiting import wait_until

import lakeshore
from lakeshore.operations.connect import close_connection
from lakeshore.operations.summary import summarize_queues

pytestmark = pytest.mark.timeout(900)


def test_a_notebook_that_connects_to_the_kernels_own_host_runs_unchanged(far_notebook):
    nb = far_notebook()
    assert "connected to gpubox" in nb.run("%load_ext lakeshore\n%lakeshore connect gpubox").text
    use_lakeshore(nb)
    assert "terminal" in nb.run("%lakeshore disconnect --stop").text


@pytest.mark.long
def test_pip_changes_only_the_environment_of_its_kernel(far_notebook):
    nb = far_notebook()
    nb.ok(
        wheel_cell("first"),
        wheel_cell("second"),
        "%pip install --no-index $wheels/first*.whl",
        "import first",
    )
    nb.ok("%%lakeshore run gpu\na = first.NAME")
    nb.ok(
        "!pip install --no-index $wheels/second*.whl", "%%lakeshore run gpu\nimport second\nb = second.NAME"
    )
    nb.kill()
    assert nb.ok("a, b, first.NAME") == "('first', 'second', 'first')"
    nb.restart()
    nb.ok("import first, second")
    other = far_notebook("other.ipynb")
    assert other.run("import first").error == "ModuleNotFoundError"
    assert "No module named 'second'" in other.run("%%lakeshore run gpu\nimport second").text


@pytest.mark.long
def test_kernels_spread_over_the_gpus_outlive_the_agent_and_leave_nothing(far_notebook, lab):
    def kernel_workers():
        return [each for each in lab.agent.glob("logs/worker-*") if first_id in each.read_text()]

    choose = "import os\nos.environ['CUDA_VISIBLE_DEVICES'] = '0'\nint(os.environ['CUDA_VISIBLE_DEVICES'])"
    wait_until(lambda: not lab.processes("lakeshore.kernel", "process"))
    lab.add_gpus(3, filled=0)
    try:
        first = far_notebook()
        gpu = first.ok(choose)
        first_id = first.record.id
        process = first.process()
        (agent,) = lab.agents()
        agent.terminate()
        wait_until(lambda: agent not in lab.agents())
        (lab.home / ".bashrc").write_text("export NEW_LOGIN=1\n")
        second = far_notebook("other.ipynb")
        assert {gpu, second.ok(choose)} == {"1", "2"}
        assert second.ok("os.environ['NEW_LOGIN']") == "'1'"
        assert first.process() == process
    finally:
        (lab.home / ".bashrc").unlink(missing_ok=True)
        lab.add_gpus(1)
    (log,) = kernel_workers()
    first.close(now=False)
    wait_until(lambda: not log.exists())
    plane = lakeshore.connect("gpubox", python=SYSTEM_PYTHON)
    try:
        names = " ".join(queue.name for queue in summarize_queues(plane))
    finally:
        close_connection(None, stop=False, remove=False)
    assert first_id not in names and second.record.id in names


@pytest.mark.long
@pytest.mark.parametrize("kernel", ["lakeshore", "lakeshore-gpubox"])
def test_jobs_still_go_to_the_host_after_a_recovery(far_notebook, kernel):
    nb = far_notebook(kernel=kernel)
    nb.ok("import lakeshore, os, socket", "%lakeshore worker start near")
    nb.ok(f"%lakeshore connect gpubox --python {SYSTEM_PYTHON} --cd ~", "q = lakeshore.SyncQueue('gpu')")
    nb.kill()
    seen = nb.run("%%lakeshore run gpu\nprint(socket.gethostname(), os.getcwd() == os.path.expanduser('~'))")
    assert seen.stdout == "gpubox True\n" and "worker start" in seen.text, seen.text
    assert nb.ok("q.plane.host") == "'gpubox'"


@pytest.mark.long
def test_a_recovered_cell_attaches_to_its_job_although_that_writes_files(far_notebook, far_folder):
    nb = far_notebook()
    nb.ok("%load_ext lakeshore")
    process = nb.process()
    nb.wait_until_saved()
    gate = GATE.replace("os.path.exists('go')", "os.access('GO'.lower(), 0)")
    code = f"%%lakeshore run gpu\nopen('log.txt', 'a').write('once')\nprint('begun', flush=True)\n{gate}"
    cell = nb.send(code, allow_stdin=False)
    nb.read_until(cell, lambda seen: seen.stdout)
    process.kill()
    nb.read_until(cell, lambda seen: "attached to" in seen.text or "new job" in seen.text)
    (far_folder / "go").touch()
    seen = nb.wait(cell)
    assert (far_folder / "log.txt").read_text() == "once", seen.text[-900:]
