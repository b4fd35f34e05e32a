"""A standby refuses every write to what it copies, on every node, until one command promotes it."""

import json

import pytest

from respkv.acl.standby import POSITION_KEY
from respkv.admin.standby.position import StandbyError
from respkv.server.limits.standby import StandbyState
from tests.sim.cluster import Sim
from tests.sim.standby import EXEC, Recording, Standby

CODE = "#!lua name=lib\nredis.register_function('put', function(keys) return redis.call('SET', keys[1], 9) end)"
PROMOTE = "SET respkv:standby promoted"
ANNOUNCEMENT = StandbyState.__struct_config__.tag


def script(*words):
    return ["EVAL", "return redis.call(unpack(ARGV))", 0, *words]


LINES = """SET k1 9;INCR k1;DEL k1;EXPIRE k1 99;GETEX k1 EX 99;MSET k1 9 k2 9 k3 9 k4 9;RENAME k1 k2;COPY k1 k9;
    SORT klist STORE k9;BLPOP klist 0;BLMOVE klist k2 LEFT LEFT 0;XREADGROUP GROUP g c BLOCK 0 STREAMS kstream >;
    FLUSHDB;FLUSHALL;SWAPDB 0 1;FCALL put 1 k1;FUNCTION FLUSH;FT.CREATE own SCHEMA a TAG;DEBUG POPULATE 1;
    MOVE k1 1;MIGRATE localhost 1 k1 0 1;DEL respkv:standby k1;RENAME respkv:standby k1"""
WRITES = [
    *LINES.split(";"),
    script("SET", "k1", 9),
    script("MSET", "k1", 9, "k2", 9, "k3", 9, "k4", 9),
    script("FLUSHALL"),
    ["EVAL", "#!lua flags=allow-oom\nreturn redis.call('DEL', KEYS[1])", 1, "k1"],
]


@pytest.fixture(scope="module")
def recording():
    values = ["MSET k1 1 k2 2 k3 3 k4 4", "RPUSH klist a b", "XADD kstream 1-0 f v", "XGROUP CREATE kstream g 0"]
    return Recording([*values, ["FUNCTION", "LOAD", CODE], "SELECT 1", "SET k1 1"], ["INCR k1", "RPUSH kqueue job"])


def followed(sim, recording, **scope):
    standby = Standby(sim, recording)
    standby.follow(**scope)
    return standby


def is_refused(reply):
    return isinstance(reply, Exception) and "READONLY" in str(reply)


def outsider(sim):
    """Returns a node without a replica of the position's shard, the nodes with one, and a key of another shard."""
    shard = sim.shard_of(POSITION_KEY)
    holders = "".join(name for name in sim.running if sim.handle(name, shard).state.reader is not None)
    name = next(name for name in sim.running if name not in holders)
    own = next(each for each in range(2) if sim.handle(name, each).state.reader is not None)
    return name, holders, sim.keys_of_shard(own)[0]


@pytest.mark.parametrize("shards", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_every_kind_of_write_is_refused_and_reads_are_served(recording, shards):
    with Sim(nodes=2, shards=shards, enable_debug_command="yes") as sim:
        standby = followed(sim, recording)
        for name in "ab":
            call = sim.connect(name)
            assert [each for each in WRITES if not is_refused(call(each))] == []
            assert all(map(is_refused, call.pipeline("SET k1 9", "SET k2 9")))
            assert is_refused(call.pipeline("WATCH respkv:standby", "MULTI", "GET k1", "INCR k1", "EXEC")[-1])
            assert is_refused(sim.connect(name, cluster_view=True)("SET k1 9"))
            assert call.pipeline("MULTI", "GET k1", "EXEC", script("GET", "k2"), "PUBLISH a b")[2:] == [[b"2"], b"2", 0]
        standby.assert_current()
        assert sim.call("a", "ACL SETUSER reader on >secret ~* +@read +set +eval") == b"OK"
        replies = sim.connect("b").pipeline("AUTH reader secret", "SET k1 9", script("SET", "k1", 9), "DEL k1")
        assert [is_refused(each) or str(each)[:6] for each in replies[1:]] == [True, True, "NOPERM"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scope", "allowed", "refused"),
    [
        (
            {"pattern": b"k*"},
            "SET own 1;COPY k1 own2;SORT klist ALPHA STORE own3;FT.CREATE i SCHEMA a TAG;FT.DROPINDEX i;FUNCTION FLUSH",
            "MSET own 2 k1 2;COPY own k9;LMOVE own3 klist LEFT LEFT;FT.DROPINDEX i DD;FT.DROP i;FLUSHDB",
        ),
        (
            {"database": 1},
            "SET k1 1;COPY k1 k1 DB 2;SWAPDB 2 3;SELECT 1;COPY k1 own DB 0;SELECT 3;FLUSHDB;SELECT 0",
            "MOVE k1 1;COPY k1 k9 DB 1;SWAPDB 1 2;SWAPDB 0 2;FLUSHDB;FLUSHALL;EXPIRE respkv:standby 1",
        ),
    ],
)
def test_what_is_not_selected_stays_writable(recording, scope, allowed, refused):
    with Sim(nodes=1, shards=2, databases=4) as sim:
        standby = followed(sim, recording, with_functions=False, **scope)
        call = standby.call
        assert [each for each in allowed.split(";") if isinstance(call(each), Exception)] == []
        assert [each for each in refused.split(";") if not is_refused(call(each))] == []
        assert call.pipeline("MULTI", "SET own 3", script("INCR", "own"), "EXEC")[-1] == [b"OK", 4]
        assert is_refused(call.pipeline("MULTI", "SELECT 1", "SELECT 9", "SET k1 9", "EXEC")[-1])
        assert is_refused(call(["EVAL", "redis.call('SELECT', 1) return redis.call('DEL', 'k1')", 0]))
        standby.follow(with_functions=False, **scope)
        assert standby.position().is_consistent


@pytest.mark.slow
def test_no_client_gets_in_before_the_first_copy(recording):
    """Neither one that has been waiting, nor one that writes as soon as a key has arrived."""

    def write(_link, data):
        if data.endswith(EXEC) and b"MSET" in data:
            replies.extend(sim.call(name, "SET k1 9") for name in "ab")

    with Sim(nodes=2, shards=2, replicas=1) as sim:
        standby, replies = Standby(sim, recording), []
        worker, transaction = sim.send("b", "BLPOP kqueue 0"), sim.connect("b")
        transaction.pipeline("MULTI", "SET k1 9")
        standby.intercept = write
        standby.follow()
        assert len(replies) >= 2
        assert all(map(is_refused, [*replies, worker.reply(), transaction("EXEC")]))
        standby.assert_current()


@pytest.mark.slow
def test_a_node_without_the_position_refuses_after_a_restart_although_it_cannot_read_it(recording):
    with Sim(nodes=2, shards=2, replicas=1) as sim:
        followed(sim, recording)
        name, holders, key = outsider(sim)
        sim.kill(name + holders, power=True)
        sim.start(name)
        sim.run(3)
        assert is_refused(sim.call(name, f"SET {key} 9"))


@pytest.mark.slow
def test_a_standby_is_read_only_after_a_failover_and_on_absent_nodes_new_nodes_and_new_shards(recording):
    with Sim(nodes=3) as sim:
        sim.kill("c")
        sim.run(3)
        standby = followed(sim, recording)
        sim.rejoin("c")
        assert is_refused(sim.call("c", "SET k1 9"))
        sim.transfer(0, "c")
        sim.join()
        assert is_refused(sim.call("d", "SET k1 9"))
        sim.operate("ADD-SHARD 1")
        for name in "abcd":
            for key in sim.keys_of_shard(0) + sim.keys_of_shard(1):
                assert is_refused(sim.call(name, f"SET {key} 9"))
                assert is_refused(sim.call(name, ["FCALL", "put", 1, key]))
        standby.assert_current()


@pytest.mark.slow
@pytest.mark.parametrize("command", [PROMOTE, "DEL respkv:standby"])
@pytest.mark.parametrize("write", ["SET k1 9", "FCALL put 1 k1", "FCALL put 1 k2"])
@pytest.mark.sample(2)
def test_the_first_write_after_a_promotion_succeeds_on_any_node(recording, command, write):
    with Sim(nodes=3, shards=3) as sim:
        position = followed(sim, recording).call("GET respkv:standby")
        for promoter, writer in ("aa", "ab", "ac", "cb"):
            sim.call("a", ["SET", POSITION_KEY, position])
            sim.run(0.5)
            assert is_refused(sim.call(writer, write))
            if promoter == writer:
                assert sim.connect(writer).pipeline(command, write)[1] == b"OK"
            else:
                sim.call(promoter, command)
                assert sim.call(writer, write) == b"OK"


@pytest.mark.slow
def test_a_node_that_has_missed_the_promotion_neither_refuses_nor_disturbs_others(recording):
    with Sim(nodes=3) as sim:
        followed(sim, recording)
        sim.transfer(0, "a")
        sim.kill("c")
        sim.call("a", PROMOTE)
        worker = sim.send("b", "BLPOP knew 0")
        sim.rejoin("c")
        assert sim.call("c", "RPUSH knew job") == 1
        assert worker.reply() == [b"knew", b"job"]
        sim.run(2)
        assert [sim.info(name)["standby_read_only"] for name in "abc"] == ["0"] * 3


@pytest.mark.slow
def test_no_archive_follower_writes_after_a_promotion_even_if_no_key_is_left(recording):
    with Sim(nodes=1) as sim:
        standby = Standby(sim, recording)
        standby.on_wait = lambda: standby.call.pipeline(PROMOTE, "DEL k1 k2 k3 k4 klist kstream", "MOVE own 1")
        for resyncs in (False, False, True):  # the running one, and then restarted ones
            with pytest.raises(StandbyError, match="has been promoted"):
                standby.follow(resyncs=resyncs, database=0)
        assert standby.call("KEYS *") == [POSITION_KEY]


@pytest.mark.slow
def test_a_position_of_release_0_9_or_of_another_cluster_protects_nothing_until_it_is_followed(recording):
    with Sim(nodes=1) as sim:
        standby = followed(sim, recording)
        fields = json.loads(standby.call("GET respkv:standby"))
        copied = {**fields.pop("read_only"), "history": "another"}
        for position in (fields, fields | {"read_only": copied}):
            standby.call(["SET", POSITION_KEY, json.dumps(position)])
            sim.run(0.5)
            assert standby.call("SET k2 2") == b"OK"
            standby.follow()
            assert is_refused(standby.call("SET k2 2"))


def test_an_ordinary_cluster_neither_reads_a_position_nor_announces_one():
    with Sim(nodes=2) as sim:
        sent = sim.record(ANNOUNCEMENT)
        sim.restart("b")
        sim.run(3)
        assert (sent, [sim.info(name)["keyspace_misses"] for name in "ab"]) == ([], ["0", "0"])
