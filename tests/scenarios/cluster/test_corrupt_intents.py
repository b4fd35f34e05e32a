"""A participant that meets a corrupt record after its last command, while it builds the intent."""

from __future__ import annotations

from respkv.constants.tunables import Tunables
from tests.sim.cluster import Sim
from tests.sim.storage import trim_logs
from tests.support.one_leader import corrupt_on_disk

LONG = b"x" * 9000


def test_a_round_that_cannot_rewrite_a_patched_string_leaves_no_change_in_memory() -> None:
    with Sim(nodes=1, shards=2, tunables=Tunables(page_items_max=4), read_cache_bytes=0) as sim:
        (counter,), (string, fields, queue) = sim.keys_of_shard(0), sim.keys_of_shard(1, 3)
        sim.call("a", f"HSET {fields} " + " ".join(f"{field} 0" for field in "abcdefghijkl"))
        sim.call("a", ["APPEND", string, LONG])
        sim.call("a", f"SETRANGE {string} 0 x")  # caches the length, so that the next SETRANGE reads nothing
        corrupt_on_disk(sim.replica("a", 1).engine, LONG)
        trim_logs(sim, shard=1, force=True)  # the log would supply the key
        waiter = sim.send("a", f"BLPOP {queue} 0")
        sim.run(0.1)

        rewrite = ["SETRANGE", string, 10, b"y" * 6000]  # too large for a delta
        writes = f"INCR {counter}", f"HINCRBY {fields} a 1", f"RPUSH {queue} aborted", rewrite
        assert "corrupt on disk" in str(sim.connect("a").pipeline("MULTI", *writes, "EXEC")[-1])

        assert sim.connect("a").pipeline(f"GET {counter}", f"HGET {fields} a") == [None, b"0"]
        sim.call("a", f"RPUSH {queue} committed")
        assert waiter.reply() == [queue.encode(), b"committed"]
