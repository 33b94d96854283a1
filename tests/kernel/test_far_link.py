"""A kernel on a lab machine, over a real sshd."""

from kernel_front import GATE
from waiting import wait_until


def test_run_all_continues_while_the_host_is_unreachable(far_notebook, far_folder, lab):
    nb = far_notebook()
    assert (
        nb.ok("import os, socket\nsocket.gethostname(), os.environ['CUDA_VISIBLE_DEVICES']")
        == "('gpubox', '0')"
    )
    cells = [
        nb.send(code) for code in (GATE, "print('evaluated')", "open('done', 'w').close()\nprint('saved')")
    ]
    wait_until(lambda: nb.survey().n_cells == 3)
    with lab.offline():
        nb.read_until(cells[0], lambda seen: "Trying again" in seen.text)
        (far_folder / "go").touch()
        wait_until((far_folder / "done").exists)
    assert [nb.wait(cell).stdout for cell in cells] == ["", "evaluated\n", "saved\n"]
