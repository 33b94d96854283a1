"""What a new kernel knows about the jobs that an earlier kernel submitted."""

from __future__ import annotations

DEFINE = (
    "class Net:\n    def size(self):\n        return 2\nnet = Net()\ndef train(x):\n    return x * net.size()"
)
CELLS = ("sweep = [train(x) for x in (1, 2)]", "for x in (1, 2):\n    net.x = train(x)")


def test_run_all_in_a_new_kernel_notes_its_duplicates(kernels):
    for n_earlier_cells, repeats in ((0, False), (2, True)):
        kernel = kernels()
        for code in (*["pass"] * n_earlier_cells, DEFINE):
            kernel.run(code)
        if repeats:
            shown = kernel.run("%lakeshore stream sweep --text").static_text
            assert "'sweep'" in shown and "2 jobs of train" in shown
        for code in CELLS:
            assert (
                "duplicate" in kernel.run(f"%%lakeshore submit gpu --text\n{code}").static_text
            ) is repeats
        kernel.close()
