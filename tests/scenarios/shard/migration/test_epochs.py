"""Requests that race with a handover, without a gate. Nodes a, b and c lead shards 0, 1 and 2."""

from __future__ import annotations

from functools import partial

import pytest

from respkv.keyspace.system import SystemRecord
from respkv.keyspace.values import ReadNeedsLog
from respkv.raft.messages import APPEND
from respkv.raft.timing import NEVER
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, OK
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.batching.splitting import cut
from respkv.shard.pipeline.callers import Caller
from respkv.shard.protocol.cross_shard import CROSS_OP, OUTCOME_OP, shard_unavailable
from respkv.shard.protocol.messages import FORWARD
from respkv.shard.protocol.migration import outdated_routing
from respkv.shard.protocol.operations import system_op
from respkv.shard.protocol.runs import Ops
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.script_calls import NoServer
from tests.scenarios.shard.migration.support import MigrationSim, movers_paused
from tests.scenarios.shard.support import stored
from tests.sim.executions import submit
from tests.sim.storage import trim_logs

OUTDATED = outdated_routing()
LARGE_BYTES = 1000
MOVED_KEY = {0: "a", 1: "g"}  # by source

from_shard_0 = pytest.mark.parametrize("sim", [0], indirect=True)
from_either_shard = pytest.mark.parametrize("sim", [0, 1], indirect=True)


@pytest.fixture
def sim(request):
    """A key is ready to be handed over to shard 2. The source is shard 1, or the fixture's parameter.

    No node adopts the next map until `adopt_map`, and the source keeps its copy of the key.
    """
    key = MOVED_KEY[getattr(request, "param", 1)]
    with MigrationSim(nodes=3, large_value_bytes=LARGE_BYTES) as sim:
        sim(f"SET {key} old")
        sim.stage(key)
        for node in sim.world.up():
            node.core.maps.offer = lambda _cluster_map: False  # as on a full disk
        with movers_paused():
            yield sim


def adopt_map(sim, names="abc"):
    for name in names:
        maps = sim[name].core.maps
        sim.act(name, partial(type(maps).offer, maps, sim.successor))


def route_ahead(sim, name, shard):
    """Gives a node's requests the epoch of a handover that has not happened yet."""
    sim.act(name, partial(sim.handle(name, shard).route, sim.successor.topology.epoch))


def hand_over(sim):
    """Completes the handover on all replicas."""
    outcome, shards = sim.start_handover(), (sim.migration.source, sim.migration.target)
    assert sim.run_until(lambda: outcome) == [None]
    sim.run_until(lambda: all(sim.handle(name, shard).state.slot_epoch for name in "abc" for shard in shards))


def requests_for(key):
    """Returns one command for each path through the handle."""
    return [f"APPEND {key} !", f"SET {key} new", f"SET {key} {'v' * LARGE_BYTES}", f"GET {key}", f"STRLEN {key}"]


class SetCaller(Caller):
    client = "client"

    def __init__(self, replies):
        super().__init__()
        self.replies, self.reply = replies, OK

    def fail(self, ok, error):
        self.reply = error

    def done(self):
        self.replies.append(self.reply)


def submit_plain_set(sim, name, shard, key, value=b"v"):
    """Works like `submit`."""
    replies, batcher = [], sim.handle(name, shard).batcher
    sim.act(name, partial(batcher.set_all, SetCaller(replies), [0], [[b"SET", key, value]]))
    return replies


def results(sim, *pending):
    sim.run_until(lambda: all(pending))
    return [reply for (reply,) in pending]


# -- outdated requests


@pytest.mark.slow
@from_either_shard
@pytest.mark.parametrize("leader_has_map", [False, True])
def test_outdated_requests_are_refused(sim, leader_has_map):
    source = sim.migration.source
    leader, key = sim.leader(source), MOVED_KEY[source]
    hand_over(sim)
    adopt_map(sim, leader * leader_has_map)
    for name in "c" if leader_has_map else ("c", leader):
        assert {str(sim.call(name, command)) for command in requests_for(key)} == {OUTDATED.text}
    assert stored(sim, leader, key, source) == b"old"
    assert not any(sim.handle(name, source).pending_bytes for name in "abc")


@pytest.mark.slow
@pytest.mark.parametrize("name", "bc")
def test_requests_keep_their_epoch_when_the_node_adopts_the_map(sim, name):
    hand_over(sim)
    request = partial(submit, sim, name, shard=1, client="client")
    outdated = [request("APPEND g !"), request("GET g", is_read=True), request("STRLEN g", is_read=True)]
    outdated += [submit_plain_set(sim, name, 1, b"g", bytes(size)) for size in (1, LARGE_BYTES)]
    adopt_map(sim, {"b", name})
    later = [request("GET s", is_read=True, client="other"), request("INCR {s}n")]
    assert results(sim, *outdated, *later) == [OUTDATED] * 5 + [None, 1]
    assert stored(sim, "b", "g", 1) == b"old"


@pytest.mark.slow
def test_outdated_reads_stay_out_of_a_later_batch_of_their_client(sim):
    hand_over(sim)
    request = partial(submit, sim, "c", shard=1)
    read = request("GET g", is_read=True, client="client")
    adopt_map(sim, "bc")
    write, later_read = request("INCR {s}n", client="client"), request("GET s", is_read=True)
    assert results(sim, read, write, later_read) == [OUTDATED, 1, None]


def test_the_rest_of_a_batch_that_is_cut_keeps_its_epoch():
    client = Caller()
    batch = ClientBatch([Ops([[b"GET", b"a"]] * 2)], [(client, 0), (client, 1)], [client], 0, 0, slot_epoch=10)
    assert cut(batch, 1).slot_epoch == 10


@pytest.mark.slow
@from_either_shard
def test_every_write_during_a_handover_reaches_the_target_or_is_refused(sim):
    tag, clients = MOVED_KEY[sim.migration.source], {}
    for number in range(40):
        if number == 8:
            outcome = sim.start_handover()
        for name in "abc":
            key = f"{{{tag}}}{name}{number}"
            clients[key] = sim.send(name, f"SET {key} v")
        sim.run(0.002)
    replies = {key: client.outcome() for key, client in clients.items()}
    assert outcome == [None]
    assert set(replies.values()) == {b"OK", "CLUSTERDOWN"}
    adopt_map(sim)
    assert sim("MGET " + " ".join(replies)) == [b"v" if reply == b"OK" else None for reply in replies.values()]


@pytest.mark.slow
@from_shard_0
def test_a_new_leader_applies_its_log_before_it_proposes_plain_sets(sim):
    sim.hold(FORWARD)  # a participant's queued request for the outcome would delay the SET too
    sim.hold(sources="a", targets="c", where=lambda message: message[:2] == [APPEND, 0])  # so that b is elected
    log, last_index = sim.replica("b").group.log, sim.replica("a").group.log.last_index
    sim.start_handover()
    sim.run_until(lambda: log.last_index > last_index)
    sim.kill("a")
    sim.run_until("leader_elected", on="b", shard=0)
    assert sim.handle("b").state.slot_epoch == 0
    assert str(sim.call("b", "SET a new")) == OUTDATED.text


# -- requests that are ahead of the leader


@pytest.mark.slow
def test_newer_requests_wait_until_the_leader_has_the_map(sim):
    hand_over(sim)
    adopt_map(sim, "a")
    script = [b"EVAL", b"return redis.call('INCR', '{g}n')", b"1", b"{g}other"]
    clients = [sim.send("a", command) for command in ("GET g", script, "SET {g}k v")]
    sim.run(0.2)
    assert not any(client.has_reply for client in clients)
    adopt_map(sim, "c")
    assert [client.reply() for client in clients] == [b"old", 1, b"OK"]


@pytest.mark.slow
def test_newer_requests_wait_until_the_replica_has_applied_the_handover(sim):
    for name in "abc":
        route_ahead(sim, name, 2)
    local, forwarded = sim.send("c", "APPEND {two}k 1"), sim.send("a", "GET {two}absent")
    sim.run(0.2)
    assert (local.has_reply, forwarded.has_reply) == (False, False)
    hand_over(sim)
    assert (local.reply(), forwarded.reply()) == (1, None)


@pytest.mark.slow
def test_a_request_that_waits_too_long_is_not_applied(sim):
    sim.handle("b", 1).batcher.timeout_s = 0.2
    route_ahead(sim, "b", 1)
    clients = [sim.send("b", command) for command in requests_for("g")]
    error = errors.cluster_down("the shard and the cluster map disagree about its slots")
    assert {str(client.reply()) for client in clients} == {error.text}
    assert stored(sim, "b", "g", 1) == b"old"


# -- immediate reads


def serves_stale_reads(sim, name):
    try:
        return sim.handle(name, 1).state.reader.read([b"GET", b"s"], stale=True) is None
    except ReadNeedsLog:
        return False


@pytest.mark.slow
def test_immediate_reads_need_the_map_that_matches_the_replica(sim):
    leader = sim.handle("b", 1)
    assert (leader.leadership.lease.lease_until > NEVER, serves_stale_reads(sim, "c")) == (True, True)
    hand_over(sim)
    assert (leader.leadership.lease.lease_until > NEVER, serves_stale_reads(sim, "c")) == (False, False)
    adopt_map(sim)
    assert (leader.leadership.lease.lease_until > NEVER, serves_stale_reads(sim, "c")) == (True, True)


@pytest.mark.slow
def test_a_snapshot_that_replaces_the_record_disables_immediate_reads(sim):
    entries, outcome = (
        sim.hold(sources="b", targets="c", where=lambda message: message[:2] == [APPEND, 1]),
        sim.start_handover(),
    )
    sim.run_until(lambda: outcome and sim.machine(1).slot_epoch)
    trim_logs(sim, "b", shard=1, force=True)
    entries.discard()
    assert serves_stale_reads(sim, "c")
    sim.run_until("snapshot_installed", on="c")
    assert not serves_stale_reads(sim, "c")
    adopt_map(sim, "c")
    assert serves_stale_reads(sim, "c")


# -- internal operations

OUTCOME_REQUEST = [OUTCOME_OP, b"1"]


def submit_client_and_internal_requests(sim, name):
    """Submits both kinds in one batch of shard 0, and returns two lists with the pending replies of each."""
    plain_set = submit_plain_set(sim, name, 0, b"m")
    record = submit(sim, name, system_op(b"record", 0, SystemRecord(1, b"v")))
    command = submit(sim, name, "INCR {m}n")
    return [plain_set, command], [record, submit(sim, name, OUTCOME_REQUEST)]


@pytest.mark.slow
@from_shard_0
@pytest.mark.parametrize("name", "ab")
def test_internal_operations_in_an_outdated_batch_execute(sim, name):
    hand_over(sim)
    commands, internal = submit_client_and_internal_requests(sim, name)
    assert results(sim, *commands, *internal) == [OUTDATED, OUTDATED, 1, None]
    assert sim.machine(0).read([b"EXISTS", b"m", b"{m}n"]) == 0


@pytest.mark.slow
@from_shard_0
def test_internal_operations_overtake_waiting_commands(sim):
    route_ahead(sim, "a", 0)
    commands, internal = submit_client_and_internal_requests(sim, "a")
    assert results(sim, *internal, submit(sim, "b", OUTCOME_REQUEST)) == [1, None, None]
    assert not any(commands)
    hand_over(sim)
    assert results(sim, *commands) == [OK, 1]


# -- blocked clients


@pytest.mark.slow
def test_a_withdrawal_waits_for_the_registration(sim):
    hand_over(sim)
    adopt_map(sim, "a")
    client = sim.send("a", "BLPOP {g}list 0.05")
    assert not client.socket.wait(0.3)
    adopt_map(sim, "bc")
    assert client.reply() is None
    assert not sim.machine(2).wait_queues.of_key


@pytest.mark.slow
def test_a_client_that_registers_again_is_not_served_from_a_moved_key(sim):
    """These waiters have no connection, so the server does not route them again when it adopts the map."""
    blocked, moved, staying, leaving = sim.handle("a", 1).blocked, [], [], []
    for key, replies in ((b"{g}list", moved), (b"{s}list", staying), (b"{g}other", leaving)):
        last = sim.act("a", partial(blocked.block, None, 0, [b"BLPOP", key, b"0"], replies.append))
    sim.run_until(lambda: last.known >= 0)
    hand_over(sim)
    sim.act("a", partial(blocked.give_up, last, NULL_ARRAY))
    sim.act("a", blocked.register_again)
    assert results(sim, leaving) == [NULL_ARRAY]
    adopt_map(sim)
    assert results(sim, moved) == [OUTDATED]
    sim("RPUSH {s}list x")
    assert results(sim, staying) == [[b"{s}list", b"x"]]


# -- cross-shard transactions


def transaction(*command):
    return exec_args([], [list(command)], CROSS_OP)


@pytest.mark.slow
def test_a_participant_refuses_a_round_that_was_routed_by_the_old_map(sim):
    hand_over(sim)
    assert sim.on(0, transaction(b"MSET", b"g", b"new", b"s", b"new")).text.startswith(shard_unavailable().text)
    assert stored(sim, "b", "g", 1) == b"old"
    adopt_map(sim)
    assert sim("MSET g new s new") == b"OK"
    assert (stored(sim, "b", "g", 1), sim("GET g")) == (b"old", b"new")


@pytest.mark.slow
def test_a_round_keeps_the_epochs_of_the_map_that_routed_it(sim):
    class AdoptsMap(NoServer):
        def called(self, *_call):
            route_ahead(sim, "a", 1)

    hand_over(sim)
    adopt_map(sim, "b")
    sim.machine(0).settings.script_server = AdoptsMap()
    script = b"redis.call('PING') return redis.call('SET', 'g', 'new')"
    assert sim.on(0, transaction(b"EVAL", script, b"0")).text.startswith(shard_unavailable().text)
    assert sim.handle("a", 1).batcher.slot_epoch
    assert stored(sim, "b", "g", 1) == b"old"


@pytest.mark.slow
def test_a_handover_does_not_depend_on_the_epochs_of_the_coordinator():
    with MigrationSim(nodes=3) as sim:
        sim("SET g old")
        sim.migrate("g")
        sim.stage("g", target=1)
        for shard in (1, 2):
            sim.act("a", partial(sim.handle("a", shard).route, 0))
        assert sim.try_handover() is None
        assert sim("GET g") == b"old"
