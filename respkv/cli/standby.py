"""`respkv restore --follow`: runs the archive follower."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import cycle

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.objects import Archive
from respkv.admin.backup.target import check_empty, check_standby
from respkv.admin.client import Address, ClientError
from respkv.admin.master import Master
from respkv.admin.overview import NodeStatus, gather, query_node
from respkv.admin.sentinels import NO_OPTIONS, SentinelOptions
from respkv.admin.standby.connection import Displaced
from respkv.admin.standby.follower import ArchiveFollower
from respkv.admin.standby.position import StandbyError
from respkv.admin.transfer.pipeline import Pipeline
from respkv.admin.transfer.target.connection import nodes_of
from respkv.cli.backup import destination_of
from respkv.cli.restore import FAILURES, Request, failed_with_periods
from respkv.cli.transfer import target_address
from respkv.config import ConfigError
from respkv.reporting import log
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


class _RedisMaster:
    """A standby that is the current master of Sentinels, or of several Redis servers.

    Attributes:
        used: the servers that have been connected to.
    """

    def __init__(self, master: Master) -> None:
        self.used: list[Address] = []
        self._master = master
        self._link: Pipeline | None = None

    def connect_next(self) -> Pipeline:
        """Raises ClientError."""
        self._link = link = Pipeline(self._master.find())
        self.used.append(link.address)
        log.get_logger().info("standby_connected", address=str(link.address))
        return link

    def query_all(self) -> list[NodeStatus]:
        return [node for node in gather(self._master.address) if not node.error]

    def leave_unless_at(self, address: Address) -> None:
        if (link := self._link) is not None and link.address != address:
            link.abort()


def _follow_master(master: Master, follow: Callable[[_RedisMaster], None]) -> None:
    """Starts `follow` again after a failover in which the standby has lost its last writes, and so its position."""
    while True:
        nodes = _RedisMaster(master)
        try:
            with master.watching(nodes.leave_unless_at):
                follow(nodes)
        except Displaced:
            if len(set(nodes.used)) == 1:
                raise
            log.get_logger().info("standby_failed_over", address=str(master.address))
            continue
        if master.waiting(master.find) != nodes.used[-1]:
            raise StandbyError("the target has failed over during the final check; start the archive follower again")
        return


@signals.exit_on_termination()
def run(
    request: Request,
    urls: Sequence[str],
    metrics_bind: str,
    metrics_port: int | None,
    log_format: str,
    *,
    resyncs: bool,
    sentinel: SentinelOptions = NO_OPTIONS,
) -> int:
    if metrics_port is not None and metrics_port not in range(1, 65536):
        raise ConfigError("--metrics-port", "must be between 1 and 65535")
    scope, received = request.scope, list[int]()
    listed = [target_address(url, scope.database) for url in urls]
    log.setup("info", log_format)
    master = Master(listed, sentinel)
    address = master.locate()
    followers: list[ArchiveFollower] = []

    def follow(nodes: _Nodes | _RedisMaster) -> None:
        follower = ArchiveFollower(
            catalog,
            request.timeline,
            scope,
            connect=nodes.connect_next,
            check_empty=lambda: check_empty(master.address, scope),
            is_stopping=lambda: bool(received),
            query_nodes=nodes.query_all,
            resyncs=resyncs and not followers,  # the position of an unfinished one says so
        )
        followers[:] = [follower]
        follower.run()

    try:
        catalog = Catalog(Archive(destination_of(request.destination)))
        check_standby(address, scope, {each.history for each in catalog.periods()})
        if metrics_port is not None:
            metrics = Metrics()
            metrics.register(
                "standby_lag_seconds",
                "Age of the point that the standby has",
                lambda: followers[0].lag_s if followers else float("inf"),
            )
            _serve_metrics(metrics, metrics_bind, metrics_port)
        with signals.handle(signals.SHUTDOWN, received.append):
            if master.can_move:
                _follow_master(master, follow)
            else:
                follow(_Nodes(address, [each for each in listed if each is not address]))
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
