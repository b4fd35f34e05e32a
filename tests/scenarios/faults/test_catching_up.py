"""`respkv status` and readiness hold back a rolling restart until every voter could serve in a majority."""

from __future__ import annotations

import pytest

from respkv.admin import overview
from respkv.admin.client import Address, parse_info, parse_shards
from respkv.admin.overview import NodeStatus
from respkv.admin.summary import Summary, check
from tests.scenarios.faults.lagging import withhold_entries, write
from tests.scenarios.faults.load import writing
from tests.sim.cluster import Sim


def status(sim: Sim, order: str = "abc", skew_s: float = 0.0) -> Summary:
    """Queries the nodes in this order, `skew_s` apart."""

    def ask(name: str) -> NodeStatus:
        sim.run(skew_s)
        info = sim.info(name, "raft respkv membership")
        return NodeStatus(f"{name}:1", name, info=info, shards=parse_shards(info))

    return check(lambda: [ask(name) for name in order], sim.run)[1]


@pytest.mark.parametrize("shard", [0, 1])
def test_a_restarted_node_is_not_ready_until_it_has_caught_up(shard: int) -> None:
    with Sim(shards=2) as sim:
        sim.kill("c")
        write(sim, shard)
        entries = withhold_entries(sim, shard)
        sim.start("c")
        sim.run(3)
        readiness = sim["c"].server.readiness
        assert readiness.problem() == f"starting: the replica of shard {shard} is catching up (5 entries behind)"
        assert not status(sim).healthy
        entries.release()
        with writing(sim, "ab"):
            sim.run_until(lambda: readiness.problem() is None, "c is ready under writes")
            assert status(sim).healthy


@pytest.mark.parametrize("order", ["abc", "cba"])
def test_status_fails_while_a_ready_voter_is_behind(order: str) -> None:
    with Sim(shards=2) as sim:
        sim.run(0.5)
        entries = withhold_entries(sim, 1)
        write(sim, 1)
        summary = status(sim, order)
        assert [node.state for node in summary.nodes] == ["up"] * 3
        assert (summary.healthy, [shard.catching_up for shard in summary.shards]) == (False, [(), ("c",)])
        assert "c is catching up with shard 1: wait, and stop no other node" in summary.warnings
        entries.release()
        assert status(sim, order).healthy


def test_status_fails_while_a_voter_cannot_sync_the_entries_that_it_has_applied() -> None:
    with Sim() as sim:
        sim.slow_disk("c", 10)
        write(sim, 0)
        assert status(sim).shards[0].catching_up == ("c",)


def test_status_passes_under_writes_although_the_nodes_are_queried_at_different_times() -> None:
    with Sim() as sim, writing(sim, "ab") as writers:
        writers[0].burst(0.4)
        summaries = [status(sim, order, skew_s=0.02) for order in ("abc", "cba")]
        assert [summary.healthy for summary in summaries] == [True, True]
        assert all(summary.shards[0].max_lag for summary in summaries)


def test_status_sees_a_node_catch_up_through_a_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    with Sim(shards=2) as sim:
        wire = sim.connect("a", cluster_view=True)

        def query(address: Address, _slow: int = 0, *, lists_nodes: bool = False) -> NodeStatus:
            if address.host != "outside":
                return NodeStatus(str(address), str(address), "cannot connect", endpoint=address)
            prefix = f"CLUSTER RELAY {address.relay_to} " if address.relay_to else ""
            info = parse_info(wire(f"{prefix}INFO raft respkv membership").decode())
            lines = wire("CLUSTER NODES").decode().splitlines() if lists_nodes else []
            return NodeStatus(str(address), info["node"], info=info, shards=parse_shards(info), cluster_nodes=lines)

        def catching_up() -> list[tuple[str, ...]]:
            summary = check(lambda: overview.gather(Address("outside", 1)), sim.run)[1]
            found = [shard.catching_up for shard in summary.shards]
            assert summary.healthy != any(found)
            return found

        monkeypatch.setattr(overview, "query_node", query)
        monkeypatch.setattr(overview, "QUERIES_IN_FLIGHT", 1)
        entries = withhold_entries(sim, 1)
        write(sim, 1)
        assert catching_up() == [(), ("c",)]
        entries.release()
        sim.run(1)
        assert catching_up() == [(), ()]
