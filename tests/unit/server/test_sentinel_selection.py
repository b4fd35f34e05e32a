"""Tests which node Sentinel clients are sent to, on nodes that exchange their statuses in memory."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from respkv.net.schema import BadMessage, parse_message
from respkv.peers.codec import decode, encode
from respkv.server.sentinel.selection import STATUS, MasterSelection, Status

NAMES = ("n1", "n2", "n3", "n4")
PAIRS = list(itertools.combinations(NAMES, 2))


class Nodes:
    """Connected nodes that have become ready in the order of `NAMES`."""

    def __init__(self) -> None:
        self.selections = {name: MasterSelection(name, 26379, 0) for name in NAMES}
        self.members = set(NAMES)
        self.links = set(PAIRS)
        self.ready: set[str] = set()
        self.leaving: set[str] = set()
        self.clocks_ms = dict.fromkeys(NAMES, 1000)
        for name in NAMES:
            self.ready.add(name)
            self.masters()

    def cut(self, one: str, other: str) -> None:
        self.links -= {(one, other), (other, one)}
        self.selections[one].link_down(other)
        self.selections[other].link_down(one)

    def kill(self, name: str) -> None:
        for other in NAMES:
            self.cut(name, other)
        self.ready.discard(name)
        self.selections[name] = MasterSelection(name, 26379, 0)

    def restart(self, name: str) -> None:
        self.links |= {pair for pair in PAIRS if name in pair}
        self.masters()
        self.ready.add(name)

    def masters(self) -> set[str | None]:
        """Exchanges statuses until they are stable, and returns the masters that the ready nodes name."""
        for _ in range(3):
            for name, selection in self.selections.items():
                is_ready, is_leaving = name in self.ready, name in self.leaving
                selection.update(self.members, self.clocks_ms[name], is_ready=is_ready, is_leaving=is_leaving)
            for pair in self.links:
                for sender, receiver in (pair, pair[::-1]):
                    wire = decode(encode(self.selections[sender].status.wire()))
                    self.selections[receiver].receive(sender, parse_message(wire, {STATUS: Status}))
        masters = [self.selections[name].master for name in self.ready]
        return {master and master.node for master in masters}


def test_a_returning_node_does_not_displace_the_master_even_if_its_clock_is_behind() -> None:
    nodes = Nodes()
    assert nodes.masters() == {"n1"}
    nodes.kill("n1")
    assert nodes.masters() == {"n2"}
    nodes.clocks_ms["n1"] = 1
    nodes.restart("n1")
    assert nodes.masters() == {"n2"}


def test_a_connected_master_that_is_not_ready_is_replaced() -> None:
    nodes = Nodes()
    nodes.ready.remove("n1")
    assert nodes.masters() == {"n2"}
    nodes.ready.add("n1")
    assert nodes.masters() == {"n2"}


def test_a_node_without_a_link_to_the_master_learns_of_it_from_a_third() -> None:
    nodes = Nodes()
    nodes.cut("n1", "n2")
    assert nodes.masters() == {"n1"}
    nodes.kill("n1")
    assert nodes.masters() == {"n2"}


def test_a_node_that_is_being_removed_is_the_master_only_if_no_other_is_available() -> None:
    nodes = Nodes()
    nodes.leaving = {"n1"}
    assert nodes.masters() == {"n2"}
    nodes.leaving = set()
    assert nodes.masters() == {"n2"}
    nodes.leaving, nodes.ready = {"n1"}, {"n1"}
    assert nodes.masters() == {"n1"}


def test_a_node_outside_the_topology_is_never_the_master() -> None:
    nodes = Nodes()
    nodes.members.remove("n1")
    assert nodes.masters() == {"n2"}


@given(st.lists(st.tuples(st.sampled_from(NAMES), st.integers(1, 2000))))
def test_all_nodes_name_one_master_which_changes_only_when_it_fails(events: list[tuple[str, int]]) -> None:
    nodes = Nodes()
    before = nodes.masters()
    for name, clock_ms in events:
        nodes.clocks_ms[name] = clock_ms
        if name in nodes.ready:
            nodes.kill(name)
        else:
            nodes.restart(name)
        after = nodes.masters()
        assert after <= nodes.ready
        assert len(after) == bool(nodes.ready)
        assert after == before or not before & nodes.ready
        before = after


@pytest.mark.parametrize(
    "fields", [[], [70000, 0, False, 1, None], [1, 0, False, -1, None], [1, 0, False, 1, [False, 1, "n" * 65, 0]]]
)
def test_a_malformed_status_is_rejected(fields: list[object]) -> None:
    with pytest.raises(BadMessage):
        parse_message([STATUS, 0, *fields], {STATUS: Status})
