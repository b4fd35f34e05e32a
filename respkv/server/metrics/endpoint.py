"""The HTTP server on `metrics-port`: health probes, the web dashboard, and Prometheus metrics on all other paths."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from respkv.admin.client import Address
from respkv.admin.dashboard import with_dashboard
from respkv.config import Config, ConfigError
from respkv.net.pending import PENDING_MAX
from respkv.replies import errors
from respkv.reporting.histogram import Histogram
from respkv.server.auth.access import Access
from respkv.server.metrics.gauges import node_metrics
from respkv.server.metrics.loop_gauges import register_loop_gauges
from respkv.server.metrics.probes import while_loading, with_probes
from respkv.server.metrics.prometheus import serve
from respkv.server.metrics.sources import MetricSources

if TYPE_CHECKING:
    import ssl
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment


def own_addresses(config: Config, *, has_peers: bool) -> list[Address]:
    """Returns the addresses at which the dashboard queries this node, in order of preference. Raises ConfigError.

    The other nodes are queried in the same way, with the visitor's password. So only a node without peers falls back
    from TLS to its plain port, for example because its certificate is not valid for client authentication.
    """
    host, tls_port = config.bind_addresses[0], config.tls_port or config.tls_cluster_port
    plain = [] if tls_port and (has_peers or tls_port == config.port) else [Address.local(host, config.port)]
    try:
        return [Address.local(host, tls_port).of_node(config), *plain] if tls_port else plain
    except ConfigError:  # the files have changed since the node loaded them
        if not plain:
            raise
        return plain


def remote_refusal(access: Access, config: Config, *, is_https: bool) -> str | None:
    """Returns why the dashboard serves no visitor from another machine, or None if it does.

    It presents the node's own certificate, so it must not admit a visitor whom only a certificate would authenticate,
    unless HTTPS has checked one.
    """
    if access.is_protected:
        return errors.protected_mode().text
    needs_certificate = config.tls_port == config.port and config.tls_auth_clients == "yes"
    if access.without_password and needs_certificate and not is_https:
        return "clients of this node need a certificate: install one in the browser, and use https://"
    return None


class Endpoint:
    """A node's HTTP server. Until `attach`, it answers only the probes, and reports the start's current `step`."""

    def __init__(self, step: Callable[[], str]) -> None:
        self._app = while_loading(step)
        self._connections_max: Callable[[], int] = lambda: PENDING_MAX
        self._tls: ssl.SSLContext | None = None

    async def open(self, config: Config) -> Callable[[], None]:
        """Starts the server, and returns the function that stops it. Raises ConfigError."""
        return await serve(self._respond, config.metrics_port, config.bind_addresses, self._limit, lambda: self._tls)

    def use_tls(self, context: ssl.SSLContext | None) -> None:
        """Also serves HTTPS, with `context` for new connections, unless that is None."""
        self._tls = context

    def _respond(self, environ: WSGIEnvironment, start: StartResponse) -> Iterable[bytes]:
        return self._app(environ, start)

    def _limit(self) -> int:
        return self._connections_max()

    def attach(self, sources: MetricSources, fsync_seconds: Histogram, connections_max: Callable[[], int]) -> None:
        """Starts reporting on the node's components, which `sources` holds.

        `fsync_seconds` has the durations of the Raft log's syncs. `connections_max` returns the current limit.
        """
        config, loop = sources.config.config, asyncio.get_running_loop()

        def metrics_app(*, lists_users: bool) -> WSGIApplication:
            metrics = node_metrics(sources, fsync_seconds, lists_users=lists_users)
            register_loop_gauges(metrics, sources.replicas, loop)
            return metrics.application()

        dashboard = with_dashboard(
            metrics_app(lists_users=False),
            Address.local(config.bind_addresses[0], config.port),
            remote_refusal=lambda is_https: remote_refusal(sources.access, sources.config.config, is_https=is_https),
            has_password=lambda: not sources.access.without_password,
            addresses=lambda: own_addresses(sources.config.config, has_peers=len(sources.router.topology.nodes) > 1),
            name=sources.node,
            connections_max=connections_max,
            metrics_with_users=metrics_app(lists_users=True),
        )
        self._app = with_probes(dashboard, loop, sources.readiness)
        self._connections_max = connections_max
