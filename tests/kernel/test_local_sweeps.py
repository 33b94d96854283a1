"""A sweep in a durable kernel equals a plain Run All."""

import pytest
from support.projects import project
from support.sweeping import TRAINING, check_jobs, run_all, start_sweep, typed, write_inputs


@pytest.mark.variants("recovered")
@pytest.mark.parametrize("killed_after", [(), (1, 3)], ids=["running", "recovered"])
def test_each_job_has_its_own_values_and_files(notebook, folder, tmp_path_factory, killed_after):
    write_inputs(folder)
    with project(tmp_path_factory.mktemp("plain")) as start:
        expected = run_all(start(), folder, TRAINING, [3, 2])
    nb = notebook()
    nb.ok("%load_ext lakeshore")
    for number, cell in enumerate(typed(TRAINING[:-1], 2)):
        nb.ok(cell)
        if number in killed_after:
            nb.kill()
    ids = start_sweep(nb, TRAINING[-1], "width", [3, 2])
    if killed_after:
        nb.kill()
    check_jobs(nb, folder, ids, expected)
