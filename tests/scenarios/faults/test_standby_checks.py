"""The archive follower finds what a standby has lost, raises no false alarm, and resynchronizes it in place."""

import json
from contextlib import suppress
from itertools import count

import pytest
from msgspec.structs import replace

from respkv.acl.standby import POSITION_KEY
from respkv.admin.client import ClientError
from respkv.admin.standby.position import StandbyError
from respkv.storage.unreadable import mark
from tests.sim.archiver import set_clocks
from tests.sim.cluster import Sim
from tests.sim.standby import EXEC, Recording, Standby, writable_standby  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("writable_standby")]

CODE = "#!lua name=lib\nredis.register_function('lib_one', function() return 1 end)"
DEFINITIONS = [["FUNCTION", "LOAD", CODE], "FT.CREATE index PREFIX 1 doc: SCHEMA tag TAG", "FT.ALIASADD alias index"]
SURPLUS = [["FUNCTION", "LOAD", CODE.replace("lib", "own")], "FT.CREATE own SCHEMA a TAG", "SET own 1"]
QUERIES = "FUNCTION LIST WITHCODE", "FT._LIST", "FT.ALIASLIST index"
MINIMAL_RULES = "~* +@write +@transaction +get +exists +select +dbsize +scan +info"


@pytest.fixture(scope="module")
def recording():
    """All keys have an expiry."""
    keys = [f"SET k{number} 1 EX 9999" for number in range(9)]
    return Recording([*DEFINITIONS, *keys, "SELECT 1", *keys], ["INCR k0"], ["INCR k0"])


@pytest.fixture
def standby(recording):
    with Sim(nodes=1, shards=2) as sim:
        yield Standby(sim, recording)


def assert_differs(standby, text, **arguments):
    with pytest.raises(StandbyError, match=f"{text}.*--resync"):
        standby.follow(**arguments)
    assert (standby.position().state, standby.position().is_consistent) == ("failed", False)


@pytest.mark.parametrize(
    ("commands", "text"),
    [
        (["SELECT 1", "DEL k3", "SELECT 0"], "lacks the key 'k3' of database 1"),
        (["RENAME k3 other"], "lacks the key 'k3'"),  # the count is right
        (["SELECT 1", "SET own 1", "SELECT 0"], "only the standby has the key 'own' of database 1"),
        (["FUNCTION FLUSH"], "lib .function library.: only at the source"),
        ([["FUNCTION", "LOAD", "REPLACE", CODE.replace("1", "2")]], "different code"),
        (["FT.DROPINDEX index"], "index .search index.: only at the source"),
        (["FT.ALTER index SCHEMA ADD more TAG"], "different definition"),
        (["FT.ALIASDEL alias"], "index alias"),
    ],
)
def test_a_difference_is_found_at_the_stop_and_a_resynchronization_removes_it(standby, commands, text):
    standby.on_wait = lambda: len(standby.stages) == 1 and standby.call.pipeline(*commands)
    assert_differs(standby, text)
    standby.follow(resyncs=True)
    standby.assert_current()


@pytest.mark.parametrize("scope", [{}, {"pattern": b"k*"}])
def test_a_periodic_check_finds_a_difference_which_outlasts_updates_and_restarts(standby, scope):
    later, standby.stages = standby.stages, []
    standby.on_wait, standby.is_stopping = lambda: standby.call("DEL k0"), lambda: standby.position().difference
    assert_differs(standby, "k0", **scope)
    assert (standby.follower.lag_s, len(standby.sim.events("standby_differs"))) == (float("inf"), 1)
    standby.stages, standby.on_wait, standby.is_stopping = later, standby.check, lambda: not standby.stages
    assert_differs(standby, "k0", **scope)
    assert standby.call("GET k0") == b"3"


@pytest.mark.parametrize("transaction", [b"$1\r\n2\r\n", b'"stopped"'], ids=["update", "stop"])
def test_no_position_claims_consistency_after_a_loss_during_a_reconnect(standby, transaction):
    def intercept(_link, data):
        assert faults or b'"is_consistent":true' not in data
        if faults and transaction in data and data.endswith(EXEC):
            standby.call("DEL k3")
            raise faults.pop()

    faults, standby.intercept = [ClientError("fault")], intercept
    assert_differs(standby, "k3")


@pytest.mark.parametrize("scope", [{}, {"pattern": b"k*"}])
@pytest.mark.parametrize("has_position", [False, True], ids=["other shard", "shard of the position"])
@pytest.mark.sample(2)
def test_the_loss_of_a_whole_shard_is_found_and_repaired(recording, scope, has_position):
    with Sim(nodes=2, shards=2) as sim:
        standby = Standby(sim, recording)

        def empty_shard():
            for name in "ab" if len(standby.stages) == 1 else "":
                leader = sim.connect(name, cluster_view=True)  # it sees only the shard that the node leads
                if (POSITION_KEY in leader("KEYS *")) == has_position:
                    leader("FLUSHALL")
                    return

        standby.on_wait = empty_shard
        if has_position:
            with pytest.raises(StandbyError, match=r"deleted or lost.*SET respkv:standby resync"):
                standby.follow(**scope)
            assert standby.call("SET respkv:standby resync GET") is None
        else:
            assert_differs(standby, "it lacks the key", **scope)
        standby.follow(**scope, resyncs=True)
        standby.assert_current()


@pytest.fixture(scope="module")
def expiring():
    """In each of three databases, one key expires after the end of the archive, and `kept` does not."""
    commands = "SELECT {}", "SET kept 1", "SET k 1 EX 5"
    return Recording([each.format(database) for database in range(3) for each in commands], ["INCR kept"])


@pytest.mark.parametrize("scope", [{}, {"pattern": b"k*"}], ids=["expired keys", "pattern"])
@pytest.mark.parametrize("fault", ["none", "loss", "outage"])
@pytest.mark.sample(3)
def test_the_final_check_searches_all_keys_if_the_counts_are_inconclusive(expiring, scope, fault):
    """The search takes longer than the time limit of a stop, and the fault awaits it in the last database."""

    def slow_search(_link, data):
        if not standby.stages and b"EXISTS" in data and b"kept" in data:
            searches.append(data)
            sim.run(11 if len(searches) < 3 else 0)
            if len(searches) >= 3 and fault == "outage":
                raise ClientError("fault")
            if len(searches) == 3 and fault == "loss":
                standby.call.pipeline("DEL kept", "SELECT 1", "DEL kept", "SELECT 2", "DEL kept", "SELECT 0")

    with Sim(nodes=1) as sim:
        sim.run(10)
        standby, searches = Standby(sim, expiring), []
        standby.intercept = slow_search
        if fault == "none":
            standby.follow(**scope)
        else:
            with pytest.raises(StandbyError, match="lacks the key 'kept'" if fault == "loss" else "its final check"):
                standby.follow(**scope)
        assert (len(searches) >= 3, standby.position().is_consistent) == (True, fault == "none")


def test_a_position_of_release_0_4_continues_and_is_checked(standby):
    def downgrade():
        fields = json.loads(standby.call("GET respkv:standby"))
        del fields["difference"], fields["is_checked"], fields["is_resyncing"]
        standby.call(["SET", "respkv:standby", json.dumps(fields)])

    last = standby.stages.pop()
    standby.follow()
    downgrade()
    standby.stages = [last]
    standby.follow()
    standby.assert_current()
    downgrade()
    standby.call("DEL k3")
    standby.intercept = lambda _link, data: b'"is_consistent":true' in data and pytest.fail("it is not checked yet")
    assert_differs(standby, "k3")


def test_an_eviction_policy_on_any_node_withdraws_consistency_until_it_is_reset(recording):
    with Sim(nodes=3) as sim:
        standby = Standby(sim, recording)
        standby.on_wait = lambda: sim.call("c", "CONFIG SET maxmemory 100gb maxmemory-policy allkeys-lru")
        for _ in range(2):
            with pytest.raises(StandbyError, match="may evict keys"):
                standby.follow()
            assert not standby.position().is_consistent
        sim.call("c", "CONFIG SET maxmemory-policy noeviction")
        standby.on_wait = lambda: None
        standby.follow()
        standby.assert_current()


@pytest.mark.sample(1)
@pytest.mark.parametrize("ahead_s", [{}, {"b": 600}, {"a": -600, "b": -600}])
def test_expiry_by_any_clock_is_no_difference(ahead_s):
    commands = "SET k{0} v EX {1}", "HSET h{0} f v", "HEXPIRE h{0} {1} FIELDS 1 f"
    writes = [each.format(number, 1 + 3 * number) for number in range(12) for each in commands]
    recording = Recording(writes, lambda sim: sim.run(3), writes[:6])
    with Sim(nodes=2, shards=2) as sim:
        set_clocks(sim, **ahead_s)
        standby = Standby(sim, recording)
        standby.on_wait = lambda: standby.stages and sim.run(11)
        standby.follow()
        assert standby.position().is_consistent


def test_migrations_and_a_failover_are_no_difference():
    def begin_migration(source):
        source.operate("ADD-SHARD 2", wait=False)
        source.run_until("gate_closed")

    def intercept(_link, data):
        if b"DBSIZE" in data and faults:
            faults.pop()()
        if b'"is_consistent":true' in data and faults:
            raise ClientError("this causes another check")

    keys = "MSET " + " ".join(f"k{number} 1" for number in range(200))
    recording = Recording([*DEFINITIONS, keys, "SELECT 1", keys], begin_migration, Sim.wait_for_change)
    with Sim(nodes=3, shards=2) as sim:
        standby = Standby(sim, recording)
        faults = [lambda: sim.kill("b"), sim.wait_for_change, lambda: begin_migration(sim)]
        standby.intercept = intercept
        standby.follow()
        assert not faults
        standby.assert_current()


def test_definitions_that_the_user_cannot_list_are_created_again(standby):
    standby.restrict(MINIMAL_RULES)
    standby.follow()
    expected = standby.call.pipeline(*QUERIES)
    standby.call.pipeline("FUNCTION FLUSH", "FT.DROPINDEX index")
    standby.follow()
    assert standby.call.pipeline(*QUERIES) == expected
    with pytest.raises(StandbyError, match=r"needs the ACL rule \+ft._list"):
        standby.follow(resyncs=True)
    assert standby.position().is_consistent
    standby.restrict("+ft._list")
    standby.call.pipeline(*SURPLUS)
    standby.follow(resyncs=True)
    assert standby.call.pipeline(*QUERIES) == expected


@pytest.mark.parametrize(("rules", "flush"), [("-flushdb", "FLUSHALL"), ("", "FLUSHDB")])
def test_a_flush_is_followed_if_flushdb_is_denied_or_would_drop_the_indexes(rules, flush):
    def drop_like_redis(_link, data):
        if b"FLUSHDB" in data:
            standby.call("FT.DROPINDEX index")

    recording = Recording([*DEFINITIONS, "SET a 1", "SELECT 1", "MSET a 1 b 1"], ["SELECT 1", flush, "SET b 2"])
    with Sim(nodes=1, shards=2) as sim:
        standby = Standby(sim, recording)
        standby.restrict(f"~* +@all {rules}")
        standby.intercept = drop_like_redis
        standby.follow()
        standby.assert_current()


@pytest.mark.parametrize("error", [SystemExit, ClientError])
def test_an_interrupted_resynchronization_is_completed_without_the_flag(standby, error):
    def interrupt(link, data):
        if data.endswith(EXEC) and next(transactions) == last:
            link.deliver(data)
            standby.sim.run(0.1)
            assert (standby.position().is_consistent, standby.call("GET k5")) == (False, b"1")
            raise error("fault")

    standby.follow()
    expected, standby.intercept = standby.call.pipeline(*QUERIES), interrupt
    for last in range(3):  # noqa: B007
        transactions = count()
        standby.call.pipeline(*SURPLUS, "FT.ALIASADD second index", "DEL k1 k2", "SADD k1 wrong", "SET k3 wrong")
        with suppress(SystemExit):
            standby.follow(resyncs=True)
        standby.follow()
        standby.assert_current()
        assert (standby.call.pipeline(*QUERIES), standby.call("TTL k3") > 0) == (expected, True)


@pytest.mark.parametrize("scope", [{"pattern": b"k[1-4]*"}, {"database": 1}])
def test_a_resynchronization_keeps_what_is_not_selected(standby, scope):
    standby.call.pipeline(*SURPLUS)
    standby.follow(**scope, with_functions=False)
    expected = standby.state(), standby.call.pipeline(*QUERIES[:2])
    standby.call.pipeline("SELECT 1", "RENAME k1 k11", "SELECT 0")
    standby.follow(**scope, with_functions=False, resyncs=True)
    assert (standby.state(), standby.call.pipeline(*QUERIES[:2])) == expected


def test_a_standby_is_resynchronized_from_a_later_timeline_although_the_clock_was_set_back(standby):
    standby.follow()
    position = standby.position()
    standby.call(["SET", "respkv:standby", replace(position, timeline=0, time_us=position.time_us + 10**9).encode()])
    standby.follow(resyncs=True)
    standby.assert_current()


def test_only_a_standby_of_this_archive_is_resynchronized_without_consent(standby):
    standby.follow()
    position = standby.position()
    standby.call("SET own 1")
    for command, problem in [
        (["SET", "respkv:standby", replace(position, archive_id="other").encode()], "another archive"),
        (["SET", "respkv:standby", replace(position, time_us=position.time_us + 1).encode()], "older than the standby"),
        ("DEL respkv:standby", "has been promoted"),
    ]:
        standby.call(command)
        with pytest.raises(StandbyError, match=problem):
            standby.follow(resyncs=True)
    assert standby.call("MGET own respkv:standby") == [b"1", None]
    standby.call("SET respkv:standby resync")
    with pytest.raises(StandbyError, match="awaits a resynchronization"):
        standby.follow()
    standby.follow(resyncs=True)
    standby.assert_current()


def test_a_change_to_a_key_that_the_mirror_cannot_read_is_a_difference():
    recording = Recording([f"SET k {'x' * 9000}"], ["EXPIRE k 9999"])
    with Sim(nodes=1) as sim:
        standby = Standby(sim, recording)

        def lose_key():
            for engine in standby.follower._mirror.engines.values():
                if b"k" in engine:
                    mark(engine, [b"k"])

        standby.on_wait = lose_key
        assert_differs(standby, "'k' of database 0, which the source has lost")
        assert standby.call("STRLEN k") == 9000
