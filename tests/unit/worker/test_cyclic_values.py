"""Lists and dicts that refer to each other pass through a job, and no step follows all of their paths."""

import pytest

from lakeshore import Dispatch, PackError, SyncQueue, run, run_worker, thunk, wire
from lakeshore.wire import values
from lakeshore.wire.content import Split
from lakeshore.worker.display import abridged
from lakeshore.worker.reporting.small_parts import smaller_versions


def tree():
    root = {0: []}
    root[0] += [{0: root, "score": n} for n in range(50)]
    return root


def lists():
    nodes = [[] for _ in range(25)]
    for node in nodes:
        node += nodes
    return nodes[0]


def dicts():
    nodes = [{"loss": 1.0} for _ in range(25)]
    for node in nodes:
        node.update(enumerate(nodes))
    return nodes[0]


@pytest.mark.slow
@pytest.mark.parametrize("make", [tree, lists, dicts])
def test_a_graph_is_an_argument_a_checkpoint_a_yielded_value_and_a_result(tmp_path, make):
    def search(graph):
        run.resume()
        run.write("best.txt").touch()
        run.checkpoint([graph, "best.txt"])
        yield graph
        return run.resume()[0]

    with Dispatch(":memory:") as plane:
        queue = SyncQueue("q", dispatch=plane)
        job = queue.submit(thunk(search, make()))
        run_worker(queue, once=True, root=tmp_path)
        (yielded,) = queue.stream(job)
        for graph in (yielded, queue.result(job)):
            assert graph[0][0][0] is graph
            assert len(graph[0]) == len(make()[0])


@pytest.mark.parametrize("make", [tree, lists, dicts])
def test_packing_stops_at_the_first_cycle_and_does_not_call_it_too_large(make, monkeypatch):
    walks = []
    walk = values._pack_walking
    monkeypatch.setattr(values, "_pack_walking", lambda *args: walks.append(None) or walk(*args))
    with pytest.raises(PackError, match="contains itself") as raised:
        wire.pack_apart(make(), split=Split(lambda: True))
    assert not raised.value.too_large
    assert len(walks) <= 2


@pytest.mark.slow
def test_a_graph_that_cannot_be_stored_is_shown_and_the_rest_is_kept():
    graph = lists()
    graph.append(bytes(100_000))
    assert abridged(graph)["text/plain"].startswith("[[[[[[[...], [...], ")
    *_, rest = smaller_versions({"loss": 0.5, "graph": graph}, "result")
    assert rest.value["loss"] == 0.5
    assert rest.value["graph"].startswith("<not stored: list")


def test_a_record_that_occurs_twice_keeps_its_small_parts_in_both_places():
    best = {"loss": 0.5, "weights": bytes(100_000)}
    *_, rest = smaller_versions({"runs": [best], "best": best}, "result")
    assert rest.value["runs"][0]["loss"] == rest.value["best"]["loss"] == 0.5
    assert len(rest.missing) == 2
