"""No rule makes the stored users unreadable, and a node that cannot read them admits nobody until they are reset."""

from __future__ import annotations

from hashlib import sha256

import msgspec
import pytest

from respkv.keyspace.system import USERS, SystemRecord, system_key
from respkv.node.reset_users import REQUEST_FILE, ResetRequests, Result
from respkv.shard.protocol.operations import system_op
from tests.sim.cluster import Sim
from tests.sim.faults.corruption import corrupt, settle
from tests.sim.storage import SMALL_FILES
from tests.support.clock import stopped_clock

ADMIN = b"user default on #%b ~* &* +@all\n" % sha256(b"admin").hexdigest().encode()
DENIED = "DENIED this node cannot read the stored users"


def store(sim: Sim, content: bytes) -> None:
    """Commits a user record, as a node of another release would."""
    version = sim["a"].server.access.record.version
    operation = system_op(USERS, version, SystemRecord(version + 1, content))
    sim.act("a", lambda: sim.handle("a").submit(operation, lambda _: None))
    sim.run(1)


def reset_users(sim: Sim, name: str) -> Result:
    server, request = sim[name].server, sim[name].disk.root / REQUEST_FILE
    request.touch()
    sim.act(name, ResetRequests(request.parent, server.access, server.shared_users, stopped_clock()).poll)
    return msgspec.json.decode(sim.run_until(request.read_bytes), type=Result)


def test_a_rule_that_would_not_read_back_is_refused() -> None:
    with Sim(nodes=1) as sim, sim.connect("a") as wire:
        for rule in ("~a:*\u00a0+get", "+select|0 1", "+select|0\nuser other on nopass ~* +@all"):
            assert str(wire([b"ACL", b"SETUSER", b"app", rule.encode()])).startswith("ERR")
        assert "non-ASCII whitespace" in str(wire([b"ACL", b"SETUSER", "app\u00a0on".encode()]))
        assert wire("ACL USERS") == [b"default"]


def test_a_record_that_0_9_0_could_not_read_is_repaired_and_replaced() -> None:
    with Sim(nodes=3, replicas=1) as sim:
        store(sim, b"user app on nopass resetchannels -@all +select|0 1\n" + ADMIN)
        for name in "abc":
            assert str(sim.call(name, "GET k")).startswith("NOAUTH")
            assert sim[name].server.access.record == (2, b"user app on nopass resetchannels -@all +select|0\n" + ADMIN)
        assert sim.events("users_repaired", users="app")


def test_unreadable_users_close_every_node_until_they_are_reset() -> None:
    with Sim(nodes=3, requirepass="rescue") as sim, sim.connect("b") as earlier:
        assert earlier("AUTH rescue") == b"OK"
        store(sim, b"user app on nopass &* -@all\nuser broken on nopass later-rule\n" + ADMIN)
        assert earlier.rest() == b""
        sim.restart("abc")
        sim.wait_caught_up()
        for name in "abc":
            for command in ("GET k", "AUTH rescue", "AUTH admin", "AUTH app x", "HELLO 3", "HELLO 3 AUTH app x"):
                assert str(sim.call(name, command)).startswith(DENIED), command
            for port in ({"cluster_view": True}, {"sentinel": True}):
                assert str(sim.connect(name, **port)("PING")).startswith(DENIED)
            assert "unreadable" in str(sim[name].server.readiness.problem())
        assert "Syntax error" in sim.events("users_not_understood")[-1]["reason"]
        assert reset_users(sim, "c") == Result(reset=("default",), kept=("app",), disabled=("broken",))
        for name in "abc":
            assert [sim.call(name, f"AUTH {each}") == b"OK" for each in ("rescue", "app x", "broken x")] == [1, 1, 0]


@pytest.mark.slow
def test_a_record_that_is_lost_on_disk_closes_the_node_until_it_is_reset() -> None:
    with Sim(1, engine="bitcask", read_cache_bytes=0, user=("admin on >rescue",), **SMALL_FILES) as sim:
        assert sim.call("a", "ACL SETUSER app on") == b"OK"
        for _ in range(2):  # so that the journal has no copy of the record either
            settle(sim)
        corrupt(sim, "a", system_key(USERS), len(system_key(USERS)) + 1)
        sim.restart("a")
        sim.run(5)
        assert str(sim.call("a", "GET k")).startswith(DENIED)
        assert reset_users(sim, "a") == Result(reset=("admin",), disabled=("default",))
        sim.restart("a")
        sim.run(5)
        assert sim.call("a", "AUTH admin rescue") == b"OK"
        assert str(sim.call("a", "GET k")).startswith("NOAUTH")
