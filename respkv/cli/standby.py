"""`respkv restore --follow`: runs the archive follower."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import cycle

from respkv import log
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.objects import Archive
from respkv.admin.backup.target import check_empty, check_standby
from respkv.admin.client import Address, ClientError
from respkv.admin.overview import NodeStatus, gather, query_node
from respkv.admin.probe import first_answering
from respkv.admin.standby.follower import ArchiveFollower
from respkv.admin.standby.position import StandbyError
from respkv.admin.transfer.pipeline import Pipeline
from respkv.admin.transfer.target.connection import nodes_of
from respkv.cli.backup import destination_of
from respkv.cli.restore import FAILURES, Request, failed_with_periods
from respkv.cli.transfer import target_address
from respkv.config import ConfigError
from respkv.server.metrics.prometheus import Metrics, serve
from respkv.system import signals


class _Nodes:
    """The standby's nodes: those that are reachable through `first` at the start, and the `fallbacks` in --url."""

    def __init__(self, first: Address, fallbacks: Sequence[Address]) -> None:
        self._members = nodes_of(first)
        self._history = query_node(first).info.get("history_id") if fallbacks else None
        self._candidates = cycle(dict.fromkeys([*self._members, *fallbacks]))

    def connect_next(self) -> Pipeline:
        """Raises ClientError. A fallback must belong to the cluster that was checked at the start."""
        address = next(self._candidates)
        if address not in self._members:
            node = query_node(address)
            if not self._history or node.info.get("history_id") != self._history:
                raise ClientError(node.error or f"{address} is not a node of the standby; check --url")
            self._members.append(address)
        link = Pipeline(address)
        link.waive_order()  # each update is one transaction
        log.get_logger().info("standby_connected", address=str(address))
        return link

    def query_all(self) -> list[NodeStatus]:
        """Queries the current members, through the first known one that responds."""
        return next((nodes for nodes in map(gather, self._members) if not nodes[0].error), [])


@signals.exit_on_termination()
def run(
    request: Request,
    urls: Sequence[str],
    metrics_bind: str,
    metrics_port: int | None,
    log_format: str,
    *,
    resyncs: bool,
) -> int:
    if metrics_port is not None and metrics_port not in range(1, 65536):
        raise ConfigError("--metrics-port", "must be between 1 and 65535")
    scope, received = request.scope, list[int]()
    listed = [target_address(url, scope.database) for url in urls]
    address = listed.pop(first_answering(listed)[0])
    log.setup("info", log_format)
    try:
        catalog = Catalog(Archive(destination_of(request.destination)))
        check_standby(address, scope, {each.history for each in catalog.periods()})
        nodes = _Nodes(address, listed)
        follower = ArchiveFollower(
            catalog,
            request.timeline,
            scope,
            connect=nodes.connect_next,
            check_empty=lambda: check_empty(address, scope),
            is_stopping=lambda: bool(received),
            query_nodes=nodes.query_all,
            resyncs=resyncs,
        )
        if metrics_port is not None:
            metrics = Metrics()
            metrics.register("standby_lag_seconds", "Age of the point that the standby has", lambda: follower.lag_s)
            _serve_metrics(metrics, metrics_bind, metrics_port)
        with signals.handle(signals.SHUTDOWN, received.append):
            follower.run()
    except (StandbyError, *FAILURES) as error:
        return failed_with_periods(error)
    return 0


def _serve_metrics(metrics: Metrics, bind: str, port: int) -> None:
    try:
        asyncio.run(serve(metrics.application(), port, [bind]))
    except ConfigError as error:
        if error.option != "bind":
            raise
        raise ConfigError("--metrics-bind", error.reason.partition(";")[0]) from None  # the remedy is for a node
