"""Compare-and-set of a system record: conflicts, and the replacement of an obsolete copy."""

from __future__ import annotations

import pytest

from respkv.control.system_record import SystemRecordClient
from respkv.keyspace.system import NONE, SystemRecord
from respkv.replies.reply import RespError
from tests.support.system_record import Shard

CURRENT = SystemRecord(5, b"old")


def client_of(shard):
    return SystemRecordClient(b"name", shard, lambda record: record.content == b"foreign")


def write(client, base=5):
    outcomes = []
    client.write(base, b"new", outcomes.append)
    return outcomes[0]


@pytest.mark.parametrize("stored", [NONE, CURRENT])
def test_a_read_changes_nothing(stored):
    shard, outcomes = Shard(stored), []
    client_of(shard).read(outcomes.append)
    assert outcomes == [shard.record] == [stored]


def test_a_newer_copy_is_replaced_only_by_a_change_that_was_derived_from_it():
    shard = Shard(CURRENT)
    shard.competing = [b"winner"]
    client = client_of(shard)
    assert [write(client), write(client)] == [(6, b"winner")] * 2
    assert (write(client, base=6), shard.record) == (7, (7, b"new"))


@pytest.mark.parametrize(("stored", "version"), [(NONE, 6), ((3, b"older"), 6), ((9, b"foreign"), 10)])
def test_an_obsolete_copy_is_replaced_by_a_version_above_both(stored, version):
    client = client_of(Shard(SystemRecord(*stored)))
    assert write(client) == stored
    assert [client.next_version(5), write(client), write(client, base=version)] == [version, version, version + 1]


def test_an_obsolete_copy_that_another_node_has_replaced_is_not_overwritten():
    shard = Shard(SystemRecord(3, b"older"))
    client = client_of(shard)
    write(client)
    shard.record = SystemRecord(6, b"winner")
    assert [write(client), write(client)] == [(6, b"winner")] * 2


def test_errors_are_passed_on():
    shard, outcomes = Shard(CURRENT), []
    shard.error = RespError("CLUSTERDOWN no leader")
    client = client_of(shard)
    client.read(outcomes.append)
    assert outcomes == [write(client)] == [shard.error]
