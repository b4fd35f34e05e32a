"""Reads the settings, eviction counters, clocks and read-only state of a standby's nodes from INFO."""

from __future__ import annotations

from collections.abc import Callable

from respkv.acl.standby import ReadOnlyScope
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.client import parse_info
from respkv.admin.overview import NodeStatus
from respkv.admin.standby.connection import StandbyConnection
from respkv.admin.standby.position import StandbyError
from respkv.admin.transfer.target.evictions import may_evict
from respkv.system.clock import Clock
from respkv.text.printable import counted


class StandbyNodes:
    """`query_all` returns the status of each node of the standby. Every method may raise `StandbyError`."""

    def __init__(self, standby: StandbyConnection, query_all: Callable[[], list[NodeStatus]], clock: Clock) -> None:
        self._standby = standby
        self._query_all = query_all
        self._clock = clock
        self._evicted: dict[str, int] = {}  # by run id
        self._offsets_s: dict[str, float] = {}  # of each node's clock from the local monotonic one
        self._connected_offset_s = 0.0
        self._history: str | None = None  # Redis has none

    def now_ms(self) -> int:
        """Returns the time at the connected node. Like `latest_ms`, it needs an earlier `check`."""
        return int((self._clock.now() + self._connected_offset_s) * 1000)

    def latest_ms(self) -> int:
        """Returns the time by the standby's fastest clock."""
        return int((self._clock.now() + max(self._offsets_s.values())) * 1000)

    def read_only_scope_of(self, scope: RestoreScope) -> ReadOnlyScope | None:
        """Returns the read-only scope for the position, unless the standby is Redis. It needs an earlier `check`."""
        if self._history is None:
            return None
        return ReadOnlyScope(self._history, scope.database, scope.pattern, scope.with_functions, scope.with_indexes)

    def writable_node(self) -> str:
        """Returns a node that does not refuse writes yet. It returns "" also if any server is unable to."""
        infos = [node.info for node in self._read(with_peers=True)]
        if not all("standby_read_only" in info for info in infos):
            return ""
        return next((info["node"] for info in infos if (info["ready"], info["standby_read_only"]) == ("1", "0")), "")

    def read_clock(self) -> None:
        self._read(with_peers=False)

    def check(self, on_difference: Callable[[str], None], *, with_peers: bool) -> None:
        """Reports evicted and lost keys, except in the first call. Raises `StandbyError` if keys may be evicted."""
        nodes, is_first = self._read(with_peers=with_peers), not self._evicted
        for node in nodes:
            run_id, count = node.info.get("run_id", ""), int(node.info.get("evicted_keys", 0))
            if not is_first and (added := count - self._evicted.get(run_id, 0)) > 0:
                on_difference(f"it has evicted {counted(added, 'key')}")
            self._evicted[run_id] = count
        if not is_first and any(int(shard.get("lost_keys", 0)) for node in nodes for shard in node.shards.values()):
            on_difference("it has lost keys of its own, which `respkv status` names")
        if any(map(may_evict, nodes)):
            self._standby.is_checked = False
            raise StandbyError(
                "the target may evict keys; set its maxmemory-policy to noeviction, also in its configuration file, "
                "and start the archive follower again, with --resync if keys were evicted"
            )

    def _read(self, *, with_peers: bool) -> list[NodeStatus]:
        nodes = [node for node in self._query_all() if not node.error] if with_peers else []
        nodes.append(NodeStatus("", "", info=parse_info(self._standby.read([("INFO",)])[0].decode(errors="replace"))))
        for node in nodes:
            time_us = int(node.info.get("server_time_usec", self._clock.unix_us()))
            self._offsets_s[node.info.get("node", "")] = time_us / 1e6 - self._clock.now()
        self._connected_offset_s = self._offsets_s[nodes[-1].info.get("node", "")]
        self._history = nodes[-1].info.get("history_id")
        return nodes
