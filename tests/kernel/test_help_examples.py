"""The examples of ``%lakeshore?`` run as they are printed."""

import re
import textwrap

from support.waiting import wait_until


def test_the_examples_of_the_three_ways(notebook):
    nb = notebook()
    nb.ok("%load_ext lakeshore")
    blocks = re.findall(r"(?:^    .*\n)+", nb.run("%lakeshore help").text, re.MULTILINE)
    start, submit, result, run, restore = map(textwrap.dedent, blocks)
    assert nb.ok(start, submit, result) == "'done'"
    assert nb.ok(run, "total") == "499500"
    nb.ok("%lakeshore worker stop")
    nb.wait_until_saved()
    nb.restart()
    wait_until(lambda: nb.survey().has_earlier)
    assert nb.ok("'total' in globals()") == "False"
    assert nb.ok(restore, "total") == "499500"
