"""A sweep on a lab machine equals a plain Run All on this one."""

import pytest
from support.lab_machine import SYSTEM_PYTHON
from support.projects import project
from support.sweeping import (
    TRAINING,
    check_collected,
    check_jobs,
    run_all,
    start_sweep,
    write_inputs,
)

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def expected(folder, tmp_path_factory):
    write_inputs(folder)
    with project(tmp_path_factory.mktemp("plain")) as start:
        return run_all(start(), folder, TRAINING, [3, 2])


def test_a_sweep_from_an_ordinary_kernel(far_notebook, folder, expected):
    nb = far_notebook(kernel="python3")
    nb.ok("%load_ext lakeshore", f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
    nb.ok(*TRAINING[:-1])
    cell = TRAINING[-1] + "assert os.uname().nodename == 'gpubox'"
    ids = start_sweep(nb, cell, "width", [3, 2], "gpu")
    check_jobs(nb, folder, ids, expected)


@pytest.mark.long
def test_the_results_of_all_jobs_come_back(far_notebook, folder):
    nb = far_notebook(kernel="python3")
    nb.ok("%load_ext lakeshore", f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
    check_collected(nb, folder, "gpu")


@pytest.mark.long
def test_a_sweep_from_a_kernel_that_has_recovered_on_the_host(far_notebook, far_folder, expected):
    nb = far_notebook()
    nb.ok("%load_ext lakeshore", *TRAINING[:-1])
    nb.kill()
    ids = start_sweep(nb, TRAINING[-1], "width", [3, 2], "gpu")
    check_jobs(nb, far_folder, ids, expected)
