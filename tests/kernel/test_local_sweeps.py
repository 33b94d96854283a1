"""A sweep in a durable kernel equals a plain Run All."""

import pytest
from support.projects import project
from support.sweeping import TRAINING, check_jobs, run_all, start_sweep, write_inputs


@pytest.mark.variants("recovered")
@pytest.mark.parametrize("is_killed", [False, True], ids=["running", "recovered"])
def test_each_job_has_its_own_values_and_files(notebook, folder, tmp_path_factory, is_killed):
    write_inputs(folder)
    with project(tmp_path_factory.mktemp("plain")) as start:
        expected = run_all(start(), folder, TRAINING, [3, 2])
    nb = notebook()
    nb.ok("%load_ext lakeshore", *TRAINING[:-1])
    if is_killed:
        nb.kill()
    ids = start_sweep(nb, TRAINING[-1], "width", [3, 2])
    if is_killed:
        nb.kill()
    check_jobs(nb, folder, ids, expected)
