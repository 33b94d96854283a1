"""Metrics in Prometheus' text format: requests, latencies, waits and streams, queues, the store's health.

`QueryCache` limits how often the store is queried, however often the metrics are read. The number of lines is
limited, too: labels are route templates, methods, statuses, states, tables, and the deepest queues.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from prometheus_client import CollectorRegistry, Counter, Histogram
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from lakeshore.errors import LakeshoreError
from lakeshore.planes.health import MEANINGS
from lakeshore.server.cache import QueryCache
from lakeshore.states import TERMINAL

if TYPE_CHECKING:
    from lakeshore.server.context import ServerContext

QUEUES: Final = 500
"""The most queues with lines of their own: the deepest. The others are added up."""
OTHERS: Final = "(others)"
STORE_SECONDS: Final = 10.0
"""How long the measures of the store are kept."""
PATIENCE: Final = 3.0
"""How long to wait for the store, seconds; then there are only the metrics of the server itself."""
MEDIA = CONTENT_TYPE_LATEST
_log = logging.getLogger("lakeshore.server")


class Metrics:
    """The metrics of one server. Of a caller's words, only names of queues and namespaces are labels."""

    def __init__(self, context: ServerContext) -> None:
        self._context = context
        self._registry = CollectorRegistry()
        self._requests = Counter(
            "lakeshore_requests",
            "Requests by route, method and status.",
            ("route", "method", "status"),
            registry=self._registry,
        )
        self._seconds = Histogram(
            "lakeshore_request_seconds",
            "Seconds from a request's headers to the end of its answer; holds and streams count whole.",
            ("route",),
            buckets=(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0),
            registry=self._registry,
        )
        self._labelled = functools.cache(self._label)  # few routes, methods and statuses
        self._store = QueryCache(lambda: list(context.engine.measures()), lambda value, took: STORE_SECONDS)

    def count(self, route: str, method: str, status: int, seconds: float) -> None:
        """Count one request."""
        requests, durations = self._labelled(route, method, status)
        requests.inc()
        durations.observe(seconds)

    def _label(self, route: str, method: str, status: int) -> tuple[Counter, Histogram]:
        return self._requests.labels(route, method, str(status)), self._seconds.labels(route)

    def start(self) -> None:
        """Start to query the store, so that the first reader need not wait for it."""
        self._context.plane(self._context.ns).job_counts.start()
        self._store.start()

    def text(self, ns: str | None = None) -> bytes:
        """Return all metrics; the jobs only of `ns`, where it is given. Blocks."""
        return generate_latest(_Families([*self._registry.collect(), *self._gauges(ns)]))

    def _gauges(self, ns: str | None) -> Iterator[Metric]:
        context, gauge = self._context, GaugeMetricFamily
        yield gauge("lakeshore_streams", "Open streams.", context.streams)
        yield gauge("lakeshore_waiters", "Requests that wait: polls, awaits, streams.", context.waiters.count)
        yield gauge("lakeshore_started_at_seconds", "When this server started.", context.started_at)
        yield gauge("lakeshore_draining", "1 while it is about to stop.", context.draining)
        is_up = True
        try:
            yield from self._job_gauges(ns)
            yield from self._store_gauges()
        except LakeshoreError as error:
            is_up = False
            _log.warning("metrics: the store was not measured (%s: %s)", type(error).__name__, error)
        yield gauge("lakeshore_store_up", "1 where the store answered.", is_up)

    def _job_gauges(self, ns: str | None) -> Iterator[Metric]:
        age, queues = 0.0, []
        for name in self._context.namespaces() if ns is None else [ns]:
            counts = self._context.plane(name).job_counts.get(PATIENCE)
            age = max(age, counts.age)
            queues += [((name, queue), states) for queue, states in counts.value.items()]
        queues.sort(key=lambda queue: _depth(queue[1]), reverse=True)
        lines = dict(queues[:QUEUES])
        for _, states in queues[QUEUES:]:
            others = lines.setdefault((OTHERS, OTHERS), {})
            for state, n in states.items():
                others[state] = others.get(state, 0) + n
        jobs = GaugeMetricFamily(
            "lakeshore_jobs", "Jobs by namespace, queue and state.", labels=("namespace", "queue", "state")
        )
        for labels, states in sorted(lines.items()):
            for state, n in states.items():
                jobs.add_metric((*labels, state), n)
        yield jobs
        yield GaugeMetricFamily(
            "lakeshore_queues", "Queues that have jobs, of all namespaces shown.", len(queues)
        )
        yield GaugeMetricFamily("lakeshore_jobs_age_seconds", "How long ago the jobs were counted.", age)

    def _store_gauges(self) -> Iterator[Metric]:
        measured = self._store.get(PATIENCE)
        for name, (description, labels) in MEANINGS.items():
            gauge = GaugeMetricFamily(f"lakeshore_store_{name}", description, labels=labels)
            for measure in measured.value:
                if measure.name == name:
                    gauge.add_metric(measure.labels, float(measure.value))
            if gauge.samples:
                yield gauge
        yield GaugeMetricFamily(
            "lakeshore_store_age_seconds", "How long ago the store was measured.", measured.age
        )


class _Families(Collector):
    """The metrics of one answer, in the form that `generate_latest` takes."""

    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> list[Metric]:
        return self._families


def _depth(states: dict[str, int]) -> tuple[int, int]:
    """Return a queue's unfinished jobs, then all its jobs, to compare queues."""
    return sum(n for state, n in states.items() if state not in TERMINAL), sum(states.values())
