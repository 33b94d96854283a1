"""/metrics: its series and names, its load on the store, and its table in the guide."""

from __future__ import annotations

import gc
import re
import threading
import weakref
from collections.abc import Iterator

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families
from support import postgres_server
from support.guide import guide_page
from support.waiting import wait_until

from lakeshore import Dispatch, PlaneUnavailable
from lakeshore.planes.default import open_postgres
from lakeshore.planes.health import MEANINGS
from lakeshore.server import Options, cache, create_app, middleware, namespaces
from lakeshore.server.cache import QueryCache
from lakeshore.server.namespaces import NamespaceStore
from lakeshore.server.run import background

NAME = re.compile(r"[a-z][a-z0-9]*(_[a-z0-9]+)*")
NO_UNITS = (
    "ms",
    "milliseconds",
    "minutes",
    "hours",
    "days",
    "kb",
    "mb",
    "kib",
    "mib",
    "percent",
    "sec",
    "byte",
)


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Keep a slow machine from being mistaken for an unavailable store."""
    monkeypatch.setattr(middleware, "PATIENCE", 60.0)


def scraped(url: str) -> dict[str, object]:
    """Return the families of a scrape by name."""
    answer = httpx.get(f"{url}/metrics", trust_env=False, verify=False, timeout=60)
    assert answer.status_code == 200
    assert answer.headers["content-type"].startswith("text/plain; version=")
    return checked(answer.text)


def checked(text: str) -> dict[str, object]:
    """Parse a scrape, and check it against promtool's rules for names, units, help and types."""
    assert text.endswith("\n")
    families = {family.name: family for family in text_string_to_metric_families(text)}
    reply = re.findall(r"^# (HELP|TYPE) (\S+) (.*)$", text, re.MULTILINE)
    for kind in ("HELP", "TYPE"):
        names = [name for each, name, _ in reply if each == kind]
        assert len(names) == len(set(names)), f"{kind} is there twice"
    seen: set[tuple[str, tuple[tuple[str, str], ...]]] = set()
    for family in families.values():
        assert NAME.fullmatch(family.name), family.name
        assert family.name.startswith("lakeshore_")
        assert family.documentation, family.name
        assert family.documentation.endswith("."), family.name
        assert not set(family.name.split("_")) & set(NO_UNITS), family.name
        assert not re.search(r"_(gauge|counter|histogram|summary|info)$", family.name), family.name
        for sample in family.samples:
            total = sample.name.endswith("_total")
            assert total == (family.type == "counter") or sample.name.endswith("_created"), sample.name
            assert all(NAME.fullmatch(label) for label in sample.labels), sample
            key = (sample.name, tuple(sorted(sample.labels.items())))
            assert key not in seen, f"{key} twice"
            seen.add(key)
    return families


def value(families: dict[str, object], name: str, **labels: str) -> float | None:
    for sample in families[name].samples:  # type: ignore[attr-defined]
        if sample.labels == labels and not sample.name.endswith("_created"):
            return sample.value
    return None


def told_in_the_guide() -> dict[str, str]:
    """Return the names of the guide's table of metrics with their labels."""
    return dict(re.findall(r"^\| `(lakeshore_\w+)(?:\{([\w, ]+)\})?` \|", section(), re.MULTILINE))


def section() -> str:
    return guide_page("control-plane.md").split("## Monitoring", 1)[1].split("\n## ", 1)[0]


@pytest.fixture
def postgres() -> Iterator[str]:
    with (
        open_postgres(postgres_server.shared().fresh(), "default") as plane,
        background(create_app(plane, Options(auth=False))) as url,
    ):
        yield url


def test_a_scrape_of_a_file(served):
    for n in range(3):
        served.submit(f"job-{n}")
    served.poll()
    families = scraped(served.url)
    assert value(families, "lakeshore_jobs", namespace="default", queue="gpu", state="queued") == 2
    assert value(families, "lakeshore_jobs", namespace="default", queue="gpu", state="running") == 1
    assert value(families, "lakeshore_queues") == 1
    assert value(families, "lakeshore_store_up") == 1
    assert value(families, "lakeshore_store_bytes", part="file") == served.plane.path.stat().st_size
    assert value(families, "lakeshore_store_bytes", part="wal") is not None
    assert value(families, "lakeshore_store_free_bytes") > 0
    assert value(families, "lakeshore_store_rows", table="invocation") >= 3
    assert value(families, "lakeshore_store_schema_version") >= 1
    assert value(families, "lakeshore_jobs_age_seconds") < 60


def test_a_scrape_of_a_database(postgres):
    families = scraped(postgres)
    assert value(families, "lakeshore_store_up") == 1
    assert value(families, "lakeshore_store_bytes", part="tables") > 0
    assert value(families, "lakeshore_store_connections", owner="lakeshore") >= 1
    assert value(families, "lakeshore_store_held_transactions", by="slot") == 0
    assert value(families, "lakeshore_store_standby") == 0


def test_the_guide_lists_exactly_the_existing_metrics(served, postgres):
    served.submit("a")
    served.get("/healthz")
    held: dict[str, set[str]] = {}
    for url in (served.url, postgres):
        for family in scraped(url).values():
            if not family.name.endswith("_created"):
                labels = held.setdefault(family.name + "_total" * (family.type == "counter"), set())
                labels.update(label for sample in family.samples for label in sample.labels if label != "le")
    reply = {name: {*filter(None, labels.split(", "))} for name, labels in told_in_the_guide().items()}
    sometimes = {f"lakeshore_store_{name}": {*labels} for name, (_, labels) in MEANINGS.items()}
    assert reply == {**sometimes, **held}


def test_queues_beyond_the_limit_are_summed(served, monkeypatch):
    monkeypatch.setattr(middleware, "QUEUES", 3)
    for n in range(7):
        for m in range(n + 1):
            served.plane.submit(f"q{n}", b"e", id=f"j{n}-{m}")
    jobs = scraped(served.url)["lakeshore_jobs"]
    found = {sample.labels["queue"]: sample.value for sample in jobs.samples}
    assert found == {"q6": 7, "q5": 6, "q4": 5, middleware.OTHERS: 1 + 2 + 3 + 4}
    assert value(scraped(served.url), "lakeshore_queues") == 7


def test_an_admin_of_one_namespace_sees_no_other(guarded, monkeypatch):
    monkeypatch.setattr(middleware, "QUEUES", 1)
    for ns, n in (("a", 3), ("b", 1)):
        producer = guarded.token("producer", ns)
        for k in range(n):
            assert guarded.submit(f"{ns}-{k}", ns, token=producer).status_code == 200
    of_b = guarded.tokens.create(ns="b", role="admin")[0]
    answer = guarded.get("/metrics", token=of_b)
    families = checked(answer.text)
    assert {tuple(sample.labels.values()) for sample in families["lakeshore_jobs"].samples} == {
        ("b", "gpu", "queued")
    }
    assert value(families, "lakeshore_queues") == 1
    assert not re.search('"(a|default)"', answer.text)
    everywhere = checked(guarded.get("/metrics", token=guarded.token("admin")).text)
    assert {sample.labels["namespace"] for sample in everywhere["lakeshore_jobs"].samples} == {
        "a",
        middleware.OTHERS,
    }
    assert value(everywhere, "lakeshore_queues") == 2


def test_hostile_names_of_queues_are_escaped(served):
    names = ['a"b', "back\\slash", "{x} 1", "naïve 用户 🌊", middleware.OTHERS]
    for n, name in enumerate(names):
        served.plane.submit(name, b"e", id=f"j{n}")
    jobs = scraped(served.url)["lakeshore_jobs"]
    assert sorted(sample.labels["queue"] for sample in jobs.samples) == sorted(names)


def test_a_counter_starts_at_zero_and_only_grows(serve):
    def of(families: dict[str, object]) -> float:
        return value(families, "lakeshore_requests", route="/healthz", method="GET", status="200") or 0.0

    first, second = serve(memory=True), serve(memory=True)
    seen = []
    for _ in range(3):
        first.get("/healthz")
        seen.append(of(scraped(first.url)))
    assert seen == [1, 2, 3]
    assert of(scraped(second.url)) == 0  # another server counts for itself


def test_server_metrics_are_reported_during_a_store_outage(served, monkeypatch):
    def away(*_: object) -> None:
        raise PlaneUnavailable("query: it is away. Wait.")

    served.get("/healthz")
    monkeypatch.setattr(NamespaceStore, "queues", away)
    families = scraped(served.url)
    assert value(families, "lakeshore_store_up") == 0
    assert value(families, "lakeshore_requests", route="/healthz", method="GET", status="200") == 1
    assert "lakeshore_jobs" not in families
    monkeypatch.undo()
    assert value(scraped(served.url), "lakeshore_store_up") == 1


def test_a_hanging_store_does_not_block_a_scrape(served, monkeypatch):
    go_on = threading.Event()
    monkeypatch.setattr(middleware, "PATIENCE", 0.01)
    monkeypatch.setattr(NamespaceStore, "queues", lambda this: go_on.wait(600) and {})
    try:
        assert value(scraped(served.url), "lakeshore_store_up") == 0
    finally:
        go_on.set()


# -- the cache of expensive queries ---------------------------------------------


class SlowQuery:
    """A query that waits until a test releases it."""

    def __init__(self) -> None:
        self.queries, self.waits = 0, threading.Semaphore(0)

    def __call__(self) -> int:
        self.queries += 1
        mine = self.queries
        assert self.waits.acquire(timeout=60)
        return mine


def test_a_cheap_query_runs_for_each_caller():
    query = SlowQuery()
    of = QueryCache(query, lambda value, cost: 0.0)
    query.waits.release(3)
    assert [of.get().value for _ in range(3)] == [1, 2, 3]


def test_an_expensive_query_is_cached():
    query = SlowQuery()
    of = QueryCache(query, lambda value, cost: 60.0)
    query.waits.release(1)
    assert [of.get().value for _ in range(3)] == [1, 1, 1]
    assert of.get().age < 60


def test_a_stale_result_is_returned_during_a_refresh():
    query = SlowQuery()
    of = QueryCache(query, lambda value, cost: 1e-9)
    query.waits.release(1)
    assert of.get().value == 1
    assert [of.get().value for _ in range(2)] == [1, 1]  # both callers share the second query
    wait_until(lambda: query.queries == 2)
    _, second = of._running
    query.waits.release(1)
    assert second.result(60).value == 2
    assert query.queries == 2


def test_a_very_stale_result_is_not_returned(monkeypatch):
    query = SlowQuery()
    of = QueryCache(query, lambda value, cost: 1e-9)
    query.waits.release(2)
    assert of.get().value == 1
    monkeypatch.setattr(cache, "_OLD_SECONDS", 0.0)
    assert of.get().value == 2


def test_a_failed_query_raises_and_clears_the_cache():
    def query() -> int:
        if fails:
            raise PlaneUnavailable("no")
        return 1

    fails: list[int] = []
    of = QueryCache(query, lambda value, cost: 1e-9)
    assert of.get().value == 1
    fails.append(1)
    with pytest.raises(PlaneUnavailable, match="no"):
        while True:
            of.get()  # returns the stale result until the query has failed
    with pytest.raises(PlaneUnavailable, match="no"):
        of.get()


def test_a_caller_can_limit_its_wait():
    query = SlowQuery()
    of = QueryCache(query, lambda value, cost: 0.0)
    with pytest.raises(PlaneUnavailable, match="0.01 s"):
        of.get(0.01)
    query.waits.release(1)


def test_the_readiness_probe_warms_the_cache(served, monkeypatch):
    queried = threading.Event()
    monkeypatch.setattr(NamespaceStore, "queues", lambda this: queried.set() or {})
    assert served.get("/readyz").status_code == 200
    assert queried.wait(60)
    assert value(scraped(served.url), "lakeshore_store_up") == 1


def test_counts_of_many_rows_are_cached(served, monkeypatch):
    monkeypatch.setattr(namespaces, "COUNTED_ROWS", 2)
    monkeypatch.setattr(namespaces, "COUNT_SHARE", 1e9)
    for n in range(3):
        served.submit(f"job-{n}")
    assert value(scraped(served.url), "lakeshore_jobs", namespace="default", queue="gpu", state="queued") == 3
    served.submit("one-more")
    families = scraped(served.url)
    assert value(families, "lakeshore_jobs", namespace="default", queue="gpu", state="queued") == 3
    assert value(families, "lakeshore_jobs_age_seconds") > 0
    assert ">3<" in served.http.get("/").text  # the web page uses the same counts


def test_cached_counts_do_not_keep_their_plane_alive():
    with Dispatch(":memory:") as store:
        app = create_app(store, Options(auth=False))
        plane = app.context.plane("default")
        assert plane.job_counts.get().value == {}
        gone = weakref.ref(plane)
        app.context._planes.clear()
        del plane
        wait_until(lambda: (gc.collect(), gone() is None)[1])  # the counting thread may still be exiting
