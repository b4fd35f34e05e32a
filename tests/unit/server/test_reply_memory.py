"""The limit on the undelivered replies of all clients, scaled down to 100 MiB."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from respkv.server.clients.reply_memory import STALLED_POLLS, ReplyMemory

MIB = 1 << 20


class Client:
    def __init__(self, *, no_evict: bool = False) -> None:
        self.session: Any = SimpleNamespace(id=1, address="", no_evict=no_evict)
        self.unsent_bytes = 0
        self.is_aborted = False

    @property
    def undelivered_bytes(self) -> int:
        return self.unsent_bytes

    def abort(self) -> None:
        self.is_aborted, self.unsent_bytes = True, 0


@pytest.fixture
def memory() -> ReplyMemory:
    memory = ReplyMemory()
    memory.limit_bytes = 100 * MIB
    return memory


def holding(memory: ReplyMemory, mib: int, *, no_evict: bool = False) -> Client:
    client = Client(no_evict=no_evict)
    memory.add(client, mib * MIB)
    client.unsent_bytes = mib * MIB
    memory.end_iteration()
    return client


def test_replies_count_before_they_reach_a_buffer(memory: ReplyMemory) -> None:
    assert [memory.admit(Client(), 40 * MIB) for _ in range(3)] == [True, True, False]


def test_delivered_replies_do_not_count(memory: ReplyMemory) -> None:
    for _ in range(10):
        assert memory.admit(Client(), 60 * MIB)
        memory.end_iteration()


def test_a_reply_counts_in_full_until_its_last_byte_is_sent(memory: ReplyMemory) -> None:
    holding(memory, 80).unsent_bytes = 1
    assert not memory.admit(Client(), 40 * MIB)


def test_a_full_node_admits_a_moderate_reply_for_each_client(memory: ReplyMemory) -> None:
    holding(memory, 100)
    client = Client()
    assert [memory.admit(client, MIB // 2) for _ in range(3)] == [True, True, False]


def test_only_stalled_clients_are_evicted_and_only_to_make_room(memory: ReplyMemory) -> None:
    reading, exempt = holding(memory, 35), holding(memory, 30, no_evict=True)
    stalled, smaller = holding(memory, 25), holding(memory, 10)
    for _ in range(STALLED_POLLS + 1):
        assert not memory.admit(Client(), 20 * MIB)
        reading.unsent_bytes -= 1
        memory.poll()
    assert memory.evicted == 0
    assert memory.admit(Client(), 20 * MIB)
    assert [client.is_aborted for client in (reading, exempt, stalled, smaller)] == [False, False, True, False]


def test_a_reply_that_cannot_be_refused_evicts_the_largest_holder(memory: ReplyMemory) -> None:
    clients = [holding(memory, mib) for mib in (30, 50, 40, 60)]
    assert [client.is_aborted for client in clients] == [False, True, True, False]


def test_many_full_write_buffers_of_small_replies_are_limited(memory: ReplyMemory) -> None:
    for _ in range(100):
        memory.track(client := Client())
        client.unsent_bytes = 2 * MIB
    memory.poll()
    assert memory.evicted == 38
