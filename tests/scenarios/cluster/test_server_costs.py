"""The work of a server command does not grow with the clients and subscriptions that it does not concern."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock, patch

from respkv.server.commands import client_filters
from tests.sim.cluster import Sim


class CountingDict(dict[Any, Any]):
    """A dict that counts the attempts to iterate over it."""

    scans = 0

    def __iter__(self) -> Iterator[Any]:
        self.scans += 1
        return super().__iter__()


def test_a_client_id_filter_visits_only_that_client() -> None:
    matches = Mock(return_value=True)
    with Sim(nodes=1) as sim, patch.object(client_filters, "_by_id", return_value=matches):
        chosen = [sim.connect("a")("CLIENT ID") for _ in range(5)][2]
        assert len(sim.call("a", f"CLIENT LIST ID {chosen}").splitlines()) == 1
        assert sim.call("a", f"CLIENT KILL ID {chosen}") == 1
        assert [call.args[0].session.id for call in matches.call_args_list] == [chosen, chosen]


def test_client_tracking_does_not_visit_the_prefixes_of_other_clients() -> None:
    with Sim(nodes=1) as sim:
        prefixes = sim["a"].server.events.tracking._prefixes = CountingDict()
        client, other = sim.client("a", protocol=3), sim.client("a", protocol=3)
        other.execute_command("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "a:", "PREFIX", "bb:")
        client.execute_command("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "ccc:")
        client.set("unrelated", 1)
        client.execute_command("CLIENT", "TRACKING", "OFF")
        assert (len(prefixes), prefixes.scans) == (2, 0)


def test_info_stats_counts_channels_without_listing_them() -> None:
    with Sim(nodes=1) as sim:
        tables = sim["a"].server.channels._subscribers = tuple(CountingDict({b"a": {}, b"b": {}}) for _ in range(3))
        stats = sim.info("a", "stats")
        assert [stats[name] for name in ("pubsub_channels", "pubsub_patterns", "pubsubshard_channels")] == ["2"] * 3
        assert [table.scans for table in tables] == [0, 0, 0]
