"""`%%lakeshore run` in a shell without a kernel, with an in-memory plane and a worker thread."""

import pytest


@pytest.mark.slow
def test_the_cell_gets_a_process_of_its_own_and_prints_one_status_line(nb):
    nb("import os; seen = []")
    nb("%lakeshore worker start gpu")
    cell = nb.run("%%lakeshore run gpu\nseen.append(os.getpid()); print('hello')")
    assert cell.error is None
    assert cell.out.splitlines()[0] == "hello"
    assert cell.out.count("lakeshore: succeeded on this machine (") == 1
    assert nb("len(seen), os.getpid() in seen") == (1, False)


@pytest.mark.slow
def test_a_last_value_is_the_value_of_the_cell(nb):
    nb("%lakeshore worker start default")
    assert nb("%%lakeshore run\n[6, 7]") == [6, 7]


def test_variables_over_the_limit_are_named_before_anything_is_stored(nb, monkeypatch):
    monkeypatch.setenv("LAKESHORE_MAX_PAYLOAD", "100K")
    nb("small, big = 1, bytes(200_000)")
    assert "`big`" in nb.refused("%%lakeshore run gpu\nlen(big) + small")
