"""The archive follower applies each update exactly once, and never leaves a standby that only looks current."""

from contextlib import suppress
from functools import partial
from itertools import count
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.objects import LABEL, Archive, Label
from respkv.admin.client import ClientError
from respkv.admin.standby import follower, mirror
from respkv.admin.standby.position import StandbyError
from tests.sim.cluster import Sim
from tests.sim.standby import EXEC, Recording, Standby, writable_standby  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

ITEMS = " ".join(f"{number:040}" for number in range(60))  # large enough to be edited
LIBRARY = ["FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('one', function() return 1 end)"]
INDEX = "FT.CREATE index PREFIX 1 doc: SCHEMA tag TAG"


@pytest.fixture(scope="module")
def edits():
    """The source also has a position, as after a failover to a standby."""
    return Recording(
        [f"RPUSH list {ITEMS}", f"XADD stream 1-0 {ITEMS}", "MSET gone 1 respkv:standby old", "SELECT 1", "SET a 1"],
        ["LPUSH list x", "XADD stream 2-0 f v", "DEL gone respkv:standby", "SET brief 1", "SELECT 1", "INCR a"],
        ["LPUSH list y", "XADD stream 3-0 f v", "MSET a 2 b 2", "DEL brief", LIBRARY],
        ["PING"],
    )


@pytest.fixture
def standby(edits):
    with Sim(nodes=1, shards=2) as sim:
        yield Standby(sim, edits)


@pytest.mark.sample(1)
@pytest.mark.parametrize("error", [SystemExit, ClientError])
@pytest.mark.parametrize(("is_late", "is_split"), [(True, False), (False, False), (False, True)])
def test_a_fault_at_any_transaction_and_a_second_one_change_nothing(standby, monkeypatch, error, is_late, is_split):
    def intercept(link, data):
        if data.endswith(EXEC) and late:  # it arrives after the next attempt has read the position
            late.pop()()
            standby.sim.run(0.1)
        if data.endswith(EXEC) and next(transactions) in (first, first + 3):
            if is_late:
                link.close = lambda: None
                late.append(partial(link.deliver, data))
            else:
                link.deliver(data)
                standby.sim.run(0.1)
            monkeypatch.setattr(mirror, "UPDATE_KEYS", 1)  # the next updates end at other points
            raise error("fault")
        standby.check()

    if is_split:
        monkeypatch.setattr(follower, "ATOMIC", follower.ATOMIC._replace(commands=4))
        monkeypatch.setattr(follower, "PART", follower.PART._replace(commands=3))
    for first in range(12 if is_split else 7):  # noqa: B007
        standby, transactions, late = Standby(standby.sim, standby.recording), count(), []
        standby.call.pipeline("DEL respkv:standby", "FLUSHALL", "FUNCTION FLUSH")
        standby.intercept = intercept
        monkeypatch.setattr(mirror, "UPDATE_KEYS", 1000)
        for _ in range(5 if error is SystemExit else 1):
            with suppress(SystemExit, *[StandbyError] * is_late):  # a late transaction displaces a new follower
                standby.follow()
                break
        standby.assert_current()


@pytest.mark.parametrize("has_read_position", [False, True])
def test_a_stalled_follower_that_was_replaced_writes_nothing(standby, has_read_position):
    def stall(_link, data):
        if len(standby.stages) == 2 and data.endswith(EXEC) == has_read_position and second.stages:
            second.follow()

    second, standby.intercept = Standby(standby.sim, standby.recording), stall
    with pytest.raises(StandbyError, match="by another archive follower"):
        standby.follow()
    second.assert_current()


def test_another_selection_follower_or_archive_is_refused(standby):
    standby.follow()
    for arguments in ({"timeline": 2}, {"database": 0}, {"pattern": b"a*"}, {"with_functions": False}):
        with pytest.raises(StandbyError, match=r"another (selection|timeline)"):
            standby.follow(**arguments)
    position, standby.is_stopping = replace(standby.position(), state="following"), lambda: False
    standby.on_wait = lambda: standby.call(["SET", "respkv:standby", position.encode()])  # a heartbeat
    standby.on_wait()
    with pytest.raises(StandbyError, match=r"another archive follower \(.*, process \d+\) is writing"):
        standby.follow()
    standby.destination.delete(LABEL)
    Archive(standby.destination).write(LABEL, Label("other", "history"))
    with pytest.raises(StandbyError, match="another archive"):
        standby.follow()


@pytest.mark.parametrize(("key", "problem"), [("saved", "has lost its last writes"), ("none", "no longer a standby")])
@pytest.mark.usefixtures("writable_standby")
def test_a_position_that_is_rolled_back_or_deleted_ends_the_follower(standby, key, problem):
    def change():
        if len(standby.stages) == 2:
            standby.call.pipeline("DEL respkv:standby", f"COPY {key} respkv:standby")
        standby.call("COPY respkv:standby saved")

    standby.on_wait = change
    with pytest.raises(StandbyError, match=problem):
        standby.follow()
    assert standby.call("LLEN list") == 61


def test_a_stop_abandons_the_first_copy_but_otherwise_waits_for_the_end_of_the_archive(standby, monkeypatch):
    monkeypatch.setattr(follower, "PART", follower.PART._replace(commands=1))
    standby.is_stopping = lambda: bool(standby.state())
    with pytest.raises(StandbyError, match="stopped before"):
        standby.follow()
    assert (standby.position().state, standby.position().is_consistent) == ("failed", False)
    standby.stages, standby.is_stopping = standby.stages[-1:], lambda: not standby.stages
    standby.follow()
    standby.assert_current()


@pytest.mark.parametrize("delayed", [b"WATCH\r\n$4\r\nlist", b"LPUSH"], ids=["before WATCH", "after WATCH"])
def test_keys_and_fields_that_expire_before_their_renewal_arrives_are_restored(delayed):
    expiring = ["EXPIRE list 9", "HEXPIRE hash 9 FIELDS 1 f", "HEXPIRE emptied 9 FIELDS 1 f"]
    recording = Recording(
        [f"RPUSH list {ITEMS}", f"HSET hash f v {ITEMS}", f"HSET emptied f {'v' * 2000}", *expiring],
        ["LPUSH list x", "PERSIST list", "HPERSIST hash FIELDS 1 f", "HPERSIST emptied FIELDS 1 f"],
    )
    with Sim(nodes=1, shards=2) as sim:
        standby = Standby(sim, recording)
        standby.intercept = lambda _, data: delayed in data and sim.run(12)
        standby.follow()
        standby.assert_current()


def test_a_hash_whose_fields_keep_expiring_does_not_starve_the_follower():
    expiring = [f"HEXPIRE hash {5 + number} FIELDS 1 {field}" for number, field in enumerate(ITEMS.split()[::2])]
    recording = Recording([f"HSET hash {ITEMS}", "EXPIRE hash 1000", *expiring], ["HSET hash f v"])
    with Sim(nodes=1, shards=2) as sim:
        standby = Standby(sim, recording)
        standby.intercept = lambda _, data: b"HSET" in data and sim.run(3)  # an expiry counts as a write for WATCH
        standby.follow()
        assert (standby.call("HGET hash f"), standby.call("HLEN hash") > 10) == (b"v", True)


@pytest.mark.parametrize("is_missing", [False, True])
def test_it_stops_at_a_gap_and_resumes_once_that_is_closed(standby, is_missing):
    _, before, _, intact = standby.recording.stages
    name = next(name for name in intact if name not in before)
    standby.stages = [broken := intact | {name: intact[name][:-1] + bytes([intact[name][-1] ^ 1])}]
    if is_missing:
        del broken[name]
    with pytest.raises(StandbyError, match=r"has a gap.*--resync"):
        standby.follow()
    assert (standby.position().state, standby.call("LLEN list")) == ("failed", 61)
    standby.destination.objects = intact
    standby.follow()
    standby.assert_current()


@pytest.mark.parametrize("fault", ["archive", "maxclients", "maxmemory"])
def test_it_waits_for_a_fault_to_pass_while_the_lag_grows(standby, fault):
    def begin_fault(link, data):
        if b"LPUSH" not in data or lags:
            return None
        lags.append(0)
        link.deliver(data.removesuffix(EXEC))  # so that it is EXEC which fails
        standby.sim.run(0.1)
        if fault == "archive":
            standby.destination.read = Mock(side_effect=DestinationError("cannot connect"))
        else:
            standby.call(f"CONFIG SET {fault} 1")
            standby.call("CLIENT KILL TYPE normal" if fault == "maxclients" else "PING")
        standby.sim.run(2)
        return EXEC

    def wait():
        lags.extend([standby.follower.lag_s] if lags else [])
        if len(lags) == 6:
            vars(standby.destination).pop("read", None)
            standby.call("CONFIG SET maxmemory 0 maxclients 100")

    lags, standby.intercept, standby.on_wait = [], begin_fault, wait
    standby.follow()
    assert lags[5] > lags[1] + 3
    assert [len(standby.sim.events(event)) for event in ("standby_failing", "standby_recovered")] == [1, 1]
    standby.assert_current()


@pytest.mark.parametrize(
    "flush", [["FLUSHALL"], ["SELECT 1", "FLUSHDB"], lambda sim: sim.connect("a", cluster_view=True)("FLUSHDB")]
)
def test_a_flush_deletes_only_selected_keys(flush):
    keys = "MSET " + " ".join(f"k{number} 1" for number in range(9))
    recording = Recording([keys, "SELECT 1", keys], flush, ["SET k1 2"])
    with Sim(nodes=1, shards=2) as sim:
        for scope in ({}, {"database": 1}, {"database": 0}, {"pattern": b"k*"}):
            standby, database = Standby(sim, recording), 1 - scope.get("database", 1)
            standby.call("DEL respkv:standby")
            standby.call.pipeline("FLUSHALL", f"SELECT {database}", *["SET own 1"] * bool(scope), "SELECT 0")
            standby.follow(**scope)
            state = recording.state_at(recording.period.until_us)
            selected = {key: value for key, value in state.items() if scope.get("database") in (None, key[0])}
            assert standby.state() == selected | ({(database, "own"): b"1"} if scope else {})


def test_definitions_follow_the_source():
    def step(*commands):
        return lambda sim: replies.append(str(sim.connect("a").pipeline(*commands, *queries)[len(commands) :]))

    replies, found = [], []
    queries = ["FT._LIST", "FT.SEARCH alias * NOCONTENT", "FT.SEARCH index @more:{y} NOCONTENT", "FCALL one 0"]
    recording = Recording(
        step("HSET doc:1 tag x more y", INDEX, "FT.ALIASADD alias index", LIBRARY),
        step("FT.ALTER index SCHEMA ADD more TAG"),
        step("FT.CREATE other PREFIX 1 none: SCHEMA tag TAG", "FT.ALIASUPDATE alias other"),
        step("FT.DROPINDEX other", [*LIBRARY[:2], "REPLACE", LIBRARY[2].replace("1", "2")]),
        step("FT.ALIASADD alias index", "SELECT 1", "SET k v", "FLUSHDB", "SELECT 0"),
        step("FLUSHALL", INDEX, "HSET doc:2 tag x", "FT.ALIASADD alias index", "FUNCTION FLUSH"),
    )
    with Sim(nodes=1, shards=3) as sim:
        standby = Standby(sim, recording)
        standby.on_wait = lambda: found.append(str(standby.call.pipeline(*queries)))
        standby.follow()
        assert [*found, str(standby.call.pipeline(*queries))] == replies


@pytest.mark.usefixtures("writable_standby")
def test_a_rejected_definition_stops_it_even_if_the_reply_is_lost(standby):
    def lose_reply(link, data):
        if b"LOAD" in data and faults:
            link.deliver(data)
            raise faults.pop()

    standby.call([*LIBRARY[:2], LIBRARY[2].replace("=lib", "=own")])
    faults, standby.intercept = [ClientError("fault")], lose_reply
    with pytest.raises(StandbyError, match="failed to execute `FUNCTION LOAD`"):
        standby.follow()
    assert (standby.position().state, standby.position().is_consistent) == ("failed", False)
    standby.call("FUNCTION DELETE own")
    standby.follow()
    standby.assert_current()


@pytest.mark.usefixtures("writable_standby")
def test_an_edit_of_a_long_string_that_may_have_failed_unseen_is_repaired():
    def lose_reply(link, data):
        if b"SETRANGE" in data:
            link.deliver(data)
            sim.run(0.1)
            raise ClientError("fault")

    recording = Recording([f"SET k {'x' * 5000}"], ["SETRANGE k 2000000 y"])
    with Sim(nodes=1, shards=2) as sim:
        standby = Standby(sim, recording)
        standby.on_wait = lambda: standby.stages and standby.call.pipeline("DEL k", "SADD k wrong")
        standby.intercept = lose_reply
        standby.follow()
        assert sim.events("standby_failing")
        standby.assert_current()
