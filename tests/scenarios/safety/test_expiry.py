"""Keys expire by the time in the shard's log, whatever the nodes' wall clocks say."""

from __future__ import annotations

from respkv.constants.tunables import Tunables
from respkv.raft.messages import ACK
from tests.sim.cluster import Sim
from tests.sim.mutations import finds


@finds("expiry_by_one_clock", "expiry_not_logged")
def test_an_expiry_is_reported_only_when_an_entry_has_recorded_its_time():
    """A new leader whose clock is behind would otherwise bring the key back."""
    for command, reply in (("GET key", None), ("EXISTS key", 0), ("SET key other XX", None)):
        with Sim(read_mode="lease") as sim:  # or the read would also wait for its confirmation
            client = sim.connect("a")
            client("DEBUG PAUSE-CRON 1")  # no removal of expired keys
            client("SET key value PX 100")
            sim.run(0.2)
            acks = sim.hold(ACK, targets="a")
            client.send(command)
            assert not client.socket.wait(0.1)
            acks.release()
            assert client.reply() == reply


@finds("own_clock")
def test_replicas_apply_an_entry_at_the_time_that_it_holds():
    with Sim() as sim:
        sim.call("a", "SET key value EX 100")
        sim.assert_replicas_equal()


@finds("deadlines_of_own_runs")
def test_a_new_leader_removes_the_keys_that_the_old_one_gave_an_expiry():
    with Sim() as sim:
        sim.call("a", "SET key value PX 500 NX")
        sim.transfer(0, "b")
        assert b"key" in sim.replica("b").engine.expires
        sim.run(1)
        assert b"key" not in sim.replica("b").engine.expires


@finds("time_waits_for_clocks")
def test_keys_expire_after_the_wall_clock_was_set_back():
    with Sim(nodes=1) as sim:
        sim.call("a", "SET other value")
        sim["a"].wall_offset_s -= 1000
        sim.restart("a")
        assert sim.call(sim.leader(), "SET key value PX 500") == b"OK"
        sim.run(1)
        assert sim.call("a", "GET key") is None


@finds("one_clock_is_believed")
def test_a_leader_whose_wall_clock_is_ahead_expires_nothing_early():
    with Sim() as sim:
        sim.call("a", "SET key value EX 500")
        sim["a"].wall_offset_s += 1000
        sim.restart("a")
        sim.run(2)
        sim.transfer(0, "a")
        assert sim.call("a", "GET key") == b"value"


@finds("time_of_applied_entries")
def test_the_time_continues_from_an_entry_in_flight_when_the_clocks_step_back():
    """The next execution would otherwise take a Unix time in the future for one that has passed."""
    with Sim(tunables=Tunables(clock_jump_accepted_after_s=0.1), cluster_timeout_ms=5000) as sim:
        for name in "abc":
            sim.slow_disk(name, 1.0)
        at_s, clients = round(sim["a"].wall_s()) + 100, []
        for step_s, command in ((1000, "INCR counter"), (-1000, f"SET key value NX EXAT {at_s}")):
            for name in "abc":
                sim[name].wall_offset_s += step_s
            sim.run_until("time_jumped", on="a")
            clients.append(sim.send("a", command))
            sim.run(0.01)
        assert [client.reply() for client in clients] == [1, b"OK"]
        assert sim.call("a", "EXPIRETIME key") == at_s
