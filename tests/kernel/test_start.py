"""The processes behind a notebook's first result start side by side."""

import pytest
from support.kernel import Kernel
from support.waiting import wait_until

from lakeshore.kernel.client.records import all_records
from lakeshore.planes.sqlite import Dispatch
from lakeshore.worker import record

pytestmark = pytest.mark.usefixtures("notebook")  # its teardown ends the workers


@pytest.mark.long
def test_the_kernel_of_a_program_starts_before_its_first_cell(folder, home):
    with Kernel(folder, home, spec="lakeshore") as kernel:
        wait_until(lambda: any(each.job is not None for each in all_records()))
        assert kernel.value("1 + 1") == 2


def test_the_first_run_starts_its_worker_before_it_has_a_job(folder, home):
    with Kernel(folder, home) as kernel:
        kernel.ok("%load_ext lakeshore")
        assert list(home.iterdir()) == []
        assert kernel.run("%%lakeshore run\nx = (").status == "error"
        with Dispatch(home / "dispatch.sqlite") as plane:
            (worker,) = record.living(plane, "default").values()
            assert plane.queues() == {}
        kernel.ok("%%lakeshore run\nimport os\nparent = os.getppid()")
        assert kernel.value("parent") == worker.pid
