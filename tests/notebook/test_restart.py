"""What a new kernel knows of the jobs that an earlier one submitted."""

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
            assert (
                "'sweep' is the sweep of 2 jobs of train" in kernel.run("%lakeshore stream sweep --text").text
            )
        for code in CELLS:
            assert ("this repeats" in kernel.run(f"%%lakeshore submit gpu --text\n{code}").text) is repeats
        kernel.close()
