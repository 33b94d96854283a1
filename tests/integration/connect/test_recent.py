"""`%lakeshore` alone lists the jobs on a connected host, in a new kernel."""

import pytest
from support.kernel import Kernel
from support.lab_machine import SYSTEM_PYTHON
from support.waiting import wait_until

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
    reply = kernel.run(code)
    assert reply.status == "ok", reply.text


def test_a_new_kernel_loads_and_cancels_jobs_on_the_host(lab, home, tmp_path):
    with Kernel(tmp_path, home) as evening:
        ok(evening, START)
        ok(evening, "%%lakeshore submit gpu -q --wait\nanswer = 6 * 7")
        ok(evening, "%%lakeshore submit gpu -q --delay 1h\nlater = 1")
    with Kernel(tmp_path, home) as morning:
        ok(morning, START)
        ok(morning, SHOW)
        buttons = morning.value("[list(row[2]) for row in view.rows]")
        assert buttons == [["open", "compare", "cancel"], ["open", "compare", "load"]]
        ok(morning, "later, done = view._widgets.values(); clicks = [done.buttons['load'].click]")
        # The button loads nothing while a statement runs.
        ok(morning, "get_ipython().events.register('post_run_cell', lambda _: clicks and clicks.pop()())")
        assert morning.value("answer") == 42
        ok(morning, "screen.CONFIRM_SECONDS, screen.DOUBLE_CLICK_SECONDS = 600, 0")
        ok(morning, "later.buttons['cancel'].click(); later.buttons['cancel'].click()")
        wait_until(lambda: morning.value("'data-state=\"cancelled\"' in later.text.value"), SECONDS)
        ok(morning, "%lakeshore disconnect")
        wait_until(lambda: morning.value("live.over"), SECONDS)


@pytest.mark.long
def test_the_stored_copies_of_a_host_s_files_are_shown_and_freed_at_once(lab, home, tmp_path):
    cell = "%%lakeshore run gpu\nimport os\nopen('model.pt', 'wb').write(os.urandom(3_000_000));"

    def megabytes():
        ok(kernel, "status = %lakeshore status")
        return round(kernel.value("status['size_bytes']") / 1e6)

    with Kernel(tmp_path, home) as kernel:
        ok(kernel, START)
        before = megabytes()
        for _ in range(3):
            ok(kernel, cell)
        assert megabytes() - before >= 9  # more, if the file that came back was sent with the next job
        assert "MiB freed" in kernel.run("%lakeshore delete _lakeshore").static_text
        ok(kernel, "%lakeshore prune --older-than 0")
        assert megabytes() <= before + 1
