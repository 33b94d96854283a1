"""Generated graphs of objects: a submitted call, or each call of a sweep, acts like a direct call."""

import contextlib

import pytest
from support.long_form import LONG
from support.submitting import Submitter

from differential.graphs import DEFINITIONS, Graph

N_CASES = 100 if LONG else 4
OUTCOME = "value[0], used(value[1], 5)"
"""What the call has seen, and how the objects that it has returned behave in the notebook."""


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    pytest.importorskip("torch")
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("graphs"), "automatic")) as submitter:
        submitter.enter({}, DEFINITIONS)
        yield submitter


@pytest.mark.parametrize("seed", range(N_CASES))
def test_a_job_agrees_with_a_direct_call(nb, seed):
    graph = Graph(seed)
    nb.write(graph.files)
    nb.ok("importlib.invalidate_caches()", graph.cell)
    nb.submit(f"[{', '.join(graph.calls)}]" if len(graph.calls) > 1 else graph.calls[0])
    nb.ok("values = %lakeshore result job --timeout 120")
    values = "values" if len(graph.calls) > 1 else "[values]"
    submitted = nb.kernel.value(f"[({OUTCOME}) for value in {values}]")
    for call, (seen, returned) in zip(graph.calls, submitted, strict=True):
        nb.ok(graph.cell, f"value = {call}")
        direct = nb.kernel.value(f"({OUTCOME})")
        assert seen == direct[0], f"in the job of {call}, after:\n{graph.cell}"
        assert returned == direct[1], f"in the result of {call}, after:\n{graph.cell}"
