"""The Prometheus endpoint, which reads the server's counters at scrape time.

The server counts in plain ints. A metric is a name and a callable that returns its value, or one value per combination
of labels, so it costs nothing between scrapes. Scrapes run in a separate thread: a callable must only read, and should
copy any dict that the event loop may modify.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from threading import Thread
from typing import TYPE_CHECKING, Generic, Literal, TypeVar

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from respkv.net.handshakes import bind
from respkv.net.http import BACKLOG, HttpServer
from respkv.net.pending import PENDING_MAX
from respkv.reporting.histogram import Histogram

if TYPE_CHECKING:
    import ssl
    from wsgiref.types import WSGIApplication

Number = int | float
Labelled = Mapping[tuple[str, ...], Number]  # label values -> number
_State = TypeVar("_State")


@dataclass(frozen=True)
class Gauge(Generic[_State]):
    """A Prometheus gauge. `read` computes its value from a state object that a group of gauges shares."""

    name: str
    about: str
    read: Callable[[_State], Number | Labelled]
    labels: tuple[str, ...] = ()


class Metrics(Collector):
    """The metrics of one node. Their names begin with `respkv_`, except for the standard `process_` metrics."""

    def __init__(self) -> None:
        self._read: list[Callable[[], list[Metric]]] = []

    def register(
        self,
        name: str,
        about: str,
        read: Callable[[], Number | Labelled],
        *,
        kind: Literal["counter", "gauge"] = "gauge",
        labels: tuple[str, ...] = (),
        prefix: Literal["respkv", "process"] = "respkv",
    ) -> None:
        """Adds the metric `<prefix>_<name>`. `about` is its help text, and `read` returns its current value.

        With `labels`, `read` returns a mapping from label values to numbers.
        """
        family = CounterMetricFamily if kind == "counter" else GaugeMetricFamily
        self._read.append(lambda: [_metric(family, name, about, labels, read(), prefix)])

    def register_gauges(self, read_state: Callable[[], _State], gauges: Sequence[Gauge[_State]]) -> None:
        """Adds gauges that are consistent with each other, because each scrape calls `read_state` once."""

        def collect() -> list[Metric]:
            state = read_state()
            return [_metric(GaugeMetricFamily, each.name, each.about, each.labels, each.read(state)) for each in gauges]

        self._read.append(collect)

    def register_histogram(
        self, name: str, about: str, histogram: Histogram | Mapping[str, Histogram], label: str = ""
    ) -> None:
        """Adds the histogram `respkv_<name>` of durations in seconds, or one for each value of `label`."""
        by_label = histogram if isinstance(histogram, Mapping) else {"": histogram}

        def collect() -> list[Metric]:
            family = HistogramMetricFamily(f"respkv_{name}", about, labels=[label] if label else [])
            for value, each in by_label.items():
                family.add_metric([value] if label else [], each.buckets(), each.sum_seconds)
            return [family]

        self._read.append(collect)

    def collect(self) -> Iterator[Metric]:
        for read in self._read:
            yield from read()

    def application(self) -> WSGIApplication:
        """Returns a WSGI application that serves the metrics on every path."""
        registry = CollectorRegistry(auto_describe=False)
        registry.register(self)
        app: WSGIApplication = make_wsgi_app(registry)
        return app


async def serve(
    app: WSGIApplication,
    port: int,
    addresses: Sequence[str],
    connections_max: Callable[[], int] = lambda: PENDING_MAX,
    tls: Callable[[], ssl.SSLContext | None] = lambda: None,
) -> Callable[[], None]:
    """Serves `app` from a thread on all of `addresses`, and returns the function that stops it.

    Raises ConfigError if the port cannot be opened.
    """
    server = HttpServer(await bind(addresses, port, BACKLOG, option="metrics-port"), app, connections_max, tls=tls)
    thread = Thread(target=server.serve_forever, name="metrics", daemon=True)
    thread.start()

    def stop() -> None:
        server.shutdown()
        server.server_close()
        thread.join()

    return stop


def _metric(
    family: type[CounterMetricFamily | GaugeMetricFamily],
    name: str,
    about: str,
    labels: tuple[str, ...],
    value: Number | Labelled,
    prefix: str = "respkv",
) -> Metric:
    metric = family(f"{prefix}_{name}", about, labels=labels)
    for values, number in value.items() if isinstance(value, Mapping) else (((), value),):
        metric.add_metric(values, number)
    return metric
