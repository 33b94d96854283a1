"""`reached_from` follows links at any depth."""

from lakeshore.base.graphs import reached_from


def test_links_are_followed_forwards_and_through_cycles():
    links = {"a": ["b"], "b": ["a", "c"], "d": ["a"]}
    assert reached_from(["a"], links.get) == {"a", "b", "c"}
    assert reached_from(["c"], links.get) == {"c"}
    assert reached_from([], links.get) == set()


def test_each_node_of_a_deep_graph_is_visited_once():
    visited = []

    def links_of(node):
        visited.append(node)
        return [0, min(node + 1, 9999)]

    reached_from([0, 0], links_of)
    assert visited == list(range(10_000))
