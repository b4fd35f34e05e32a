"""The tools find each member's own address, and do not take one that stops or starts for one with a wrong address."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from respkv.admin import overview
from respkv.admin.client import Address, parse_info
from respkv.admin.overview import NodeStatus
from respkv.admin.summary import Summary, summarize
from respkv.cluster.topology import redis_id
from tests.support.statuses import info_text, member, shard, status

RESET = "no answer: Connection reset by peer"
HINT = "; check that n2:1 is a client port, not a peer port, and use rediss:// if it needs TLS"
Answer = str | dict[str, str]  # an error, or further INFO fields


@pytest.fixture
def summary_of(monkeypatch: pytest.MonkeyPatch):
    """Returns a function that describes a cluster whose n2 gives these answers, directly and through n1."""

    def run(direct: list[Answer], relayed: Answer = "", *, is_linked: bool = True) -> Summary:
        view = status([member(1), member(2, is_alive=is_linked)], [shard(0, "n1")])

        def query_node(address: Address, _slow: int = 0, *, lists_nodes: bool = False) -> NodeStatus:
            answer = {} if lists_nodes else relayed if address.relay_to else direct.pop(0)
            if isinstance(answer, str):
                return NodeStatus(str(address), str(address), answer, refuses=answer[:4].isupper(), endpoint=address)
            name = "n1" if lists_nodes else "n2"
            info = {"cluster_id": "c"} | parse_info(info_text(replace(view, node=name))) | answer
            lines = [f"{redis_id('c', 'n2')} n2:1@2 master"] if lists_nodes else []
            return NodeStatus(str(address), name, info=info, cluster_nodes=lines, endpoint=address)

        monkeypatch.setattr(overview, "query_node", query_node)
        monkeypatch.setattr(overview, "_addresses_of", lambda *_: [Address("n2", 1)])
        return summarize(overview.gather(Address("n1", 1)))

    return run


def advice_about_n2(summary: Summary) -> list[str]:
    return [warning for warning in summary.warnings if warning.startswith(("n2 ", "the report of n2"))]


@pytest.mark.parametrize(
    ("relayed", "is_linked"),
    [
        ("", False),
        ("TRYAGAIN this node is not connected to n2", True),
        ("TIMEOUT the connection to n2 was closed", True),
        ("no answer: timed out", True),
    ],
)
def test_a_node_that_its_peer_cannot_reach_either_is_down(summary_of, relayed: str, is_linked: bool) -> None:
    summary = summary_of([RESET + HINT], relayed, is_linked=is_linked)
    assert (summary.nodes[1].state, summary.nodes[1].error, advice_about_n2(summary)) == ("down", RESET, [])


def test_a_refused_relay_leaves_the_advice_about_the_address(summary_of) -> None:
    summary = summary_of([RESET + HINT], "NOPERM this user may not")
    assert (summary.nodes[1].state, HINT in summary.nodes[1].error) == ("unreachable", True)
    assert "respkv node address" in advice_about_n2(summary)[0]


@pytest.mark.parametrize(
    ("direct", "relayed", "is_advised"),
    [([RESET, {}], {}, False), ([RESET, RESET], {"not_ready_reason": "starting"}, False), ([RESET, RESET], {}, True)],
)
def test_a_relayed_report_is_no_fault_of_a_node_that_was_starting(
    summary_of, direct: list[Answer], relayed: Answer, is_advised: bool
) -> None:
    assert bool(advice_about_n2(summary_of(list(direct), relayed))) == is_advised


@pytest.mark.parametrize(("uptime_s", "is_advised"), [(1, False), (60, True)])
def test_a_node_that_has_just_started_need_not_have_links(summary_of, uptime_s: int, is_advised: bool) -> None:
    summary = summary_of([{"uptime_in_seconds": str(uptime_s), "not_ready_reason": "no leader"}], is_linked=False)
    assert (bool(advice_about_n2(summary)), summary.healthy) == (is_advised, False)


@pytest.mark.parametrize(("is_reachable", "expected"), [(True, "pod-1"), (False, "service")])
def test_a_load_balancer_with_tls_is_not_taken_for_the_node_behind_it(
    monkeypatch: pytest.MonkeyPatch, is_reachable: bool, expected: str
) -> None:
    members = [replace(member(n), host=f"pod-{n}", port=6379, tls_port=6379, cluster_port=7379) for n in (1, 2)]
    view, service = status(members, [shard(0, "n1")]), Address.parse("rediss://service:6379")
    lines = [f"{redis_id('c', 'n1')} pod-1:7379@1 myself,master", f"{redis_id('c', 'n2')} pod-2:7379@1 master"]

    def query_node(address: Address, _slow: int = 0, *, lists_nodes: bool = False) -> NodeStatus:
        if address.host == "pod-1" and not is_reachable:
            return NodeStatus(str(address), str(address), RESET, endpoint=address)
        name = "n2" if address.host == "pod-2" else "n1"
        info = {"cluster_id": "c", "run_id": name} | parse_info(info_text(replace(view, node=name)))
        return NodeStatus(str(address), name, info=info, cluster_nodes=lines * lists_nodes, endpoint=address)

    monkeypatch.setattr(overview, "query_node", query_node)
    assert [overview.own_address(node, service).host for node in overview.gather(service)] == [expected, "pod-2"]
