"""`respkv recover` on a node that was killed around a slot handover."""

from __future__ import annotations

import pytest

from respkv.cli import recover
from tests.sim.cluster import Sim
from tests.sim.slot_moves import Handovers
from tests.sim.storage import files_of

KEYS = [f"key {number}" for number in range(100)]
FLAGS = recover.Flags(save_summary=None, summaries=(), recreate_lost_shards=False, yes=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_committed", [False, True])
def test_slots_can_move_again_after_a_recovery_in_the_middle_of_a_migration(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], is_committed: bool
) -> None:
    """If shard 0 has committed the handover, the target has only prepared it, and the node has not stored the map."""
    monkeypatch.setattr(recover.log, "setup", lambda _level: None)  # the simulation keeps receiving the log events
    with Sim(nodes=1) as sim:
        client, disk = sim.client("a"), sim["a"].disk
        client.mset(dict.fromkeys(KEYS, "value"))
        handovers = Handovers(sim)
        handovers.close_gates()
        assert len(sim.replica("a", 1).engine)
        if is_committed:
            sim["a"].server.changes.publish = lambda _map: None
            handovers.release()
            sim.run_until("handover_committed")
            assert sim.replica("a", 1).machine.locks.has_intent
        sim.kill("a")
        assert recover.run([disk.root], FLAGS) == 0
        assert "no survivor has a complete copy" not in capsys.readouterr().out
        disk.install(files_of(sim, "a"))  # `recover` has bypassed the simulated disk
        sim.world.delays_handover = False
        sim.world.slot_ownership.applied = lambda *_: None  # recovery assigns slots without a handover
        sim.start("a")
        sim.wait_caught_up()
        assert (client.dbsize(), client.mget(KEYS)) == (len(KEYS), [b"value"] * len(KEYS))
        for request in ("REBALANCE", "REMOVE-SHARD 1"):
            sim.operate(request)
            assert (client.dbsize(), client.mget(KEYS)) == (len(KEYS), [b"value"] * len(KEYS))
        assert sim.world.shards == [0]
