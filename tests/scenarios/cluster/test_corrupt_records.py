"""Commands that need a corrupt record: another replica executes them or, without one, only they fail."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim
from tests.sim.storage import trim_logs
from tests.support.one_leader import corrupt_on_disk

LONG = b"x" * 9000


def write_corrupt_record(sim: Sim) -> None:
    """Corrupts the key `bad` on the disk of `a`."""
    sim.call("a", ["APPEND", "bad", LONG])
    sim.call("a", "SETRANGE bad 0 x")  # caches the length of the value
    sim.wait_caught_up()
    corrupt_on_disk(sim.replica("a").engine, LONG)


@pytest.mark.parametrize(
    "needs",
    [
        [b"GETDEL", b"bad"],
        [b"SETRANGE", b"bad", b"10", b"y"],  # a small change, written as a delta
        [b"SETRANGE", b"bad", b"10", b"y" * 6000],  # a change so large that the whole value is rewritten
        [b"PEXPIREAT", b"bad", b"9000000000000000000"],  # a deadline this late requires rewriting the value
    ],
    ids=lambda args: f"{args[0].decode()} {len(args[-1])}",
)
def test_only_the_commands_of_a_batch_that_need_a_corrupt_record_fail(needs: list[bytes]) -> None:
    with Sim(nodes=1, read_cache_bytes=0) as sim:
        sim.call("a", "INCR good")
        write_corrupt_record(sim)
        trim_logs(sim, force=True)  # the log would supply the key
        before, reply, after = sim.connect("a").pipeline("INCR good", needs, "INCR good")
        assert (before, after) == (2, 3)
        if needs[-1] == b"y":
            assert reply == len(LONG)
        else:
            assert "corrupt on disk" in str(reply)
        assert sim.connect("a").pipeline("DEL bad", "INCR good") == [1, 4]


@pytest.mark.parametrize("data", [b"y" * 6000, b"y"], ids=len)
def test_a_write_to_a_record_corrupt_on_the_leader_is_executed_by_the_next_leader(sim: Sim, data: bytes) -> None:
    write_corrupt_record(sim)
    clients = [sim.send(name, "INCR good", ["SETRANGE", "bad", 10, data]) for name in "abc"]
    assert sorted(client.replies(2) for client in clients) == [[count, len(LONG)] for count in (1, 2, 3)]
    assert sim.call("a", "GETDEL bad") == LONG[:10] + data + LONG[10 + len(data) :]
    assert sim.events("replica_damaged", on="a")
