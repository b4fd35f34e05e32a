"""A write that changes nothing times out with the entry whose write it has read."""

from tests.sim.cluster import Sim


def test_a_refused_write_does_not_wait_for_a_stalled_commit_beyond_the_cluster_timeout():
    with Sim(cluster_timeout_ms=300) as sim:
        owner, rival = sim.connect("a"), sim.connect("a")
        for name in "abc":
            sim.slow_disk(name, 0.05)
        assert [owner("INCR other") for _ in range(3)] == [1, 2, 3]  # by now they sync on a thread
        for name in "abc":
            sim.slow_disk(name, 2)
        owner.send("SET lock mine NX")
        sim.run(0.01)
        rival.send("SET lock theirs NX")
        assert [owner.outcome(0.5), rival.outcome(0.1)] == ["TIMEOUT", "TIMEOUT"]
