"""`%lakeshore` alone lists the jobs on a connected host, in a new kernel."""

import contextlib

from lab_machine import SYSTEM_PYTHON
from waiting import wait_until

from tests.notebook.conftest import Kernel

SECONDS = 300
START = f"%load_ext lakeshore\n%lakeshore connect gpubox --python {SYSTEM_PYTHON}"
SHOW = """\
from lakeshore.notebook.recent import screen
get_ipython().kernel._allow_stdin = True  # as in a front end with widgets
display(get_ipython().run_line_magic("lakeshore", ""))
live = screen._live[0]
view = live._surface._view
"""


def ok(kernel, code):
    reply = kernel.run(code, SECONDS)
    assert reply.status == "ok", reply.text


def test_a_new_kernel_loads_and_cancels_jobs_on_the_host(lab, home, tmp_path):
    with contextlib.closing(Kernel(home, tmp_path)) as evening:
        ok(evening, START)
        ok(evening, "%%lakeshore submit gpu -q --wait\nanswer = 6 * 7")
        ok(evening, "%%lakeshore submit gpu -q --delay 1h\nlater = 1")
    with contextlib.closing(Kernel(home, tmp_path)) as morning:
        ok(morning, START)
        ok(morning, SHOW)
        assert morning.value("[list(row[2]) for row in view.rows]") == [["open", "cancel"], ["open", "load"]]
        ok(morning, "later, done = view._widgets.values(); done.buttons['load'].click()")
        assert morning.value("answer") == 42
        ok(morning, "screen.CONFIRM_SECONDS, screen.DOUBLE_CLICK_SECONDS = 600, 0")
        ok(morning, "later.buttons['cancel'].click(); later.buttons['cancel'].click()")
        wait_until(lambda: morning.value("'data-state=\"cancelled\"' in later.text.value"), SECONDS)
        ok(morning, "%lakeshore disconnect")
        wait_until(lambda: morning.value("live.over"), SECONDS)
