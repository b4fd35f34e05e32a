"""Tests `INFO busiest`, and the counters of each client and user."""

from __future__ import annotations

from typing import Any

import pytest

from respkv.admin.busiest import busiest
from respkv.admin.client import parse_info
from respkv.admin.overview import NodeStatus
from respkv.reporting.histogram import Histogram
from respkv.resp.encoder import encode
from respkv.server.metrics import busiest as tables
from respkv.server.metrics.gauges import node_metrics
from tests.sim import costs
from tests.sim.cluster import Sim
from tests.support.wire import Wire


def log_in(sim: Sim, node: str, user: str = "default", name: str = "") -> Wire:
    wire = sim.connect(node)
    assert wire(f"AUTH {user} secret") == b"OK"
    assert wire([b"CLIENT", b"SETNAME", name.encode()]) == b"OK"
    return wire


def report(sim: Sim, user: str = "default") -> dict[str, Any]:
    """Returns what `respkv top` shows to `user`."""
    nodes = []
    for name in sim.running:
        with log_in(sim, name, user) as wire:
            text: Any = wire("INFO busiest")
            nodes.append(NodeStatus("", name, info=parse_info(text.decode())))
    return busiest(nodes)


def keys(sim: Sim, user: str = "default") -> list[tuple[int, str]]:
    return [(row["db"], row["key"]) for row in report(sim, user)["keys"]]


def counted(sim: Sim, node: str, row: dict[str, Any]) -> float:
    """Returns the number of commands behind a row's rate."""
    return float(row["commands_per_s"] * int(sim.info(node, "busiest")["busiest_window_ms"]) / 1000)


@pytest.mark.parametrize(
    "lines",
    [
        ["GET hot"],
        ["INCR hot"],
        ["GET hot"] * 50,
        ["INCR hot", "GET hot", "PING"] * 10,
        ["MULTI", "INCR hot", "EXEC"],
        ["MGET hot cold"] * 5 + ["GET hot"] * 5,
        ["EVAL return(redis.call('GET','hot')) 0"] * 5,
    ],
    ids=lambda lines: f"{len(lines)}-{lines[0].split()[0]}",
)
def test_a_noisy_client_of_a_follower_and_its_key_come_first(lines: list[str]) -> None:
    with Sim(shards=2) as sim:
        sim.call("a", "ACL SETUSER app on >secret ~* +@all")
        quiet = log_in(sim, "a", name="web")
        noisy = [log_in(sim, "c", "app", "billing") for _ in range(8)]
        for turn in range(20):
            quiet(f"GET other:{turn}")
            for wire in noisy:
                wire.send(*lines)
            for wire in noisy:
                wire.replies(len(lines))
        found = report(sim)
        client = found["clients"][0]
        assert [client[field] for field in ("name", "user", "host", "nodes")] == ["billing", "app", "127.0.0.1", ["c"]]
        assert counted(sim, "c", client) == pytest.approx(160 * len(lines), rel=0.5)
        assert (found["users"][0]["user"], found["keys"][0]["key"], found["notes"]) == ("app", "hot", [])


def test_rare_pipelines_count_by_their_commands_and_equal_keys_are_not_listed() -> None:
    with Sim(nodes=1) as sim:
        steady, bulk = log_in(sim, "a", name="steady"), log_in(sim, "a", name="bulk")
        for turn in range(1000):
            steady(f"GET steady:{turn}")
            if turn % 500 == 250:
                bulk.pipeline(*(f"GET bulk:{turn}:{number}" for number in range(3000)))
                sim.run(0.25)
        found = report(sim)
        assert [row["name"] for row in found["clients"]] == ["bulk", "steady"]
        assert [counted(sim, "a", row) for row in found["clients"]] == pytest.approx([6000, 1000], rel=0.5)
        assert found["keys"] == []


def test_no_command_of_a_short_pipeline_is_sampled_twice() -> None:
    with Sim(nodes=1) as sim:
        wire = sim.connect("a")
        for turn in range(150):
            wire.pipeline(*(f"GET {turn}:{number}" for number in range(20)))
            sim.run(0.05)
        assert keys(sim) == []


def test_a_few_slow_commands_outrank_many_cheap_ones_and_old_load_is_forgotten() -> None:
    with Sim() as sim:
        costs.charge(sim.world, lambda _, args: 0.05 * (args[0] == b"LTRIM"))
        log_in(sim, "a", name="web").pipeline(*["GET flag"] * 500)
        log_in(sim, "b", name="report").pipeline("SELECT 2", "LTRIM big 0 1", "LTRIM big 0 1")
        found = report(sim)
        assert [(row["name"], row["slow_ms_per_s"] > 0) for row in found["clients"]] == [
            ("report", True),
            ("web", False),
        ]
        assert keys(sim) == [(2, "big"), (0, "flag")]
        sim.run(2 * tables.PERIOD_S + 0.5)
        assert report(sim) == {"clients": [], "users": [], "keys": [], "notes": []}


def test_a_user_sees_only_the_keys_that_it_may_read() -> None:
    long = "app:" + "x" * 200
    users = {
        "info": "~* +info", "writer": "%W~* +@all", "app": "~app:* +@all", "hashes": "%R~* +info +hget",
        "first": "~* +@all db=0", "short": "~app:*) +@all",
    }  # fmt: skip
    with Sim(nodes=1) as sim:
        for user, rules in users.items():
            assert sim.call("a", f"ACL SETUSER {user} on >secret +client {rules}") == b"OK"
        for key in ("app:1", "other", long):
            sim.connect("a").pipeline(*[f"GET {key}"] * 300)
        sim.connect("a").pipeline("SELECT 1", *["GET second"] * 500, "SELECT 0")
        seen = {user: sorted(key.lstrip('"')[:6] for _, key in keys(sim, user)) for user in users}
        assert seen == {
            "info": [], "writer": [], "app": ["app:1"], "hashes": ["app:1", "app:xx", "other", "second"],
            "first": ["app:1", "app:xx", "other"], "short": [],
        }  # fmt: skip
        assert "may not read" in report(sim, "app")["notes"][0]
        for command in ("INFO", "INFO everything", "EVAL return(redis.call('INFO','busiest')) 0"):
            text: Any = log_in(sim, "a", "app")(command)
            assert b"busy_key" not in text


def test_only_a_user_who_may_list_clients_sees_those_of_other_users() -> None:
    with Sim(nodes=1) as sim:
        for user, rules in {"acme": "-@admin", "rival": "-@admin", "monitor": "-@admin +client|list"}.items():
            assert sim.call("a", f"ACL SETUSER {user} on >secret ~{user}:* +@all {rules}") == b"OK"
        for user in ("acme", "rival"):
            log_in(sim, "a", user, f"{user}-web").pipeline(*[f"GET {user}:1"] * 300)
        found = report(sim, "rival")
        assert "acme" not in repr(found)
        assert (found["clients"][0]["name"], found["users"][0]["user"]) == ("rival-web", "rival")
        assert "may not run CLIENT LIST" in found["notes"][-1]
        assert {row["name"] for row in report(sim, "monitor")["clients"]} >= {"acme-web", "rival-web"}
        assert "acme" not in repr(log_in(sim, "a", "rival")("EVAL return(redis.call('INFO','busiest')) 0"))


def test_names_of_any_bytes_are_shown_safely() -> None:
    with Sim(nodes=1, rename_command=("STRLEN SIZE",)) as sim:
        log_in(sim, "a", name="a=b,c%41").pipeline(*[[b"SIZE", b"\xff\x1b[2J\r\nx:=,\xc3\xa9"]] * 200)
        found = report(sim)
        assert (found["clients"][0]["name"], found["keys"][0]["key"]) == ("a=b,c%41", r'"\xff\x1b[2J\r\nx:=,é"')


def test_a_table_keeps_its_busiest_rows_within_a_limit() -> None:
    table = tables._Table[int]()
    for row in range(3 * tables.ROWS_MAX):
        table.add(row, 0, 1.0 if row == 7 else 0.1)
        assert len(table._current) <= tables.ROWS_MAX
    assert table.busiest(1.0)[0][0] == 7


def test_nodes_that_report_nothing_are_named() -> None:
    nodes = [NodeStatus("", "n1", info={"hidden_keys": "0"}), NodeStatus("", "n2", info={"node": "n2"})]
    assert busiest(nodes)["notes"] == ["the load of clients on n2 is unknown: no response"]


REQUESTS = (
    ["GET k"], ["SETNX k 1"], ["INCR k", "GET k"] * 400, ["DEL a b c"], ["ECHO x"],
    ["SETRANGE big 2000000 x", "GET big"], ["RPUSH list x", "BLPOP list 0"],
)  # fmt: skip


def test_client_list_counts_commands_and_bytes_on_every_route() -> None:
    with Sim(shards=2) as sim:
        wire, commands, received, sent = sim.connect("b"), 0, 0, 0
        for lines in REQUESTS:
            wire.send(*lines)
            sent += sum(len(encode(reply, 2)) for reply in wire.replies(len(lines)))
            received += sum(len(encode(list(line.encode().split()), 2)) for line in lines)
            commands += len(lines)
        [listed] = [each for each in sim.client("b").client_list() if each["cmd"] == "blpop"]
        assert [int(listed[f"tot-{name}"]) for name in ("cmds", "net-in", "net-out")] == [commands, received, sent]
        own: Any = sim.connect("b").pipeline("PING", "PING", "CLIENT INFO", "PING")[2]
        assert b"tot-cmds=2" in own.split()


def test_the_metric_counts_the_commands_of_each_user() -> None:
    def counts() -> dict[str, float]:
        metrics = node_metrics(sim["b"].server.metric_sources, Histogram(), lists_users=True).collect()
        [samples] = [each.samples for each in metrics if each.name == "respkv_user_commands"]
        return {each.labels["user"]: each.value for each in samples if each.labels["user"] != "default"}

    with Sim() as sim:
        for user in ("app", "job"):
            sim.call("a", f"ACL SETUSER {user} on >secret ~* +@all")
        with sim.connect("b") as wire:
            wire.pipeline("AUTH app secret", "GET k", "SET k 1")
            wire("GET k")
            wire("INCR k")
            wire.pipeline("AUTH job secret", "GET k")
        sim.call("a", "ACL SETUSER app -flushall")
        assert counts() == {"app": 5, "job": 2}
        sim.call("a", "ACL DELUSER job")
        assert counts() == {"app": 5}


def test_unconfirmed_reads_that_a_write_withdraws_are_counted_once() -> None:
    with Sim() as sim:
        wire, user = sim.connect("a"), sim["a"].server.access.users[b"default"]
        counts = [user.commands]
        for lines in (["GET k"] * 3, ["SET k 1", "PING"]):
            wire.send(*lines)
            sim.run(0.00001)
            counts.append(user.commands)
        wire.replies(5)
        assert [user.commands - counts[0], counts] == [5, sorted(counts)]
        own: Any = wire("CLIENT INFO")
        assert b"tot-cmds=5" in own.split()


def test_a_hot_key_is_near_the_top_beside_many_keys_of_slow_commands() -> None:
    with Sim() as sim:
        costs.charge(sim.world, lambda _, args: 0.02 * (args[0] == b"LTRIM"))
        wire = sim.connect("a")
        wire.pipeline(*(f"LTRIM slow:{number} 0 1" for number in range(2 * tables.ROWS_SHOWN)))
        wire.pipeline(*["GET hot"] * 259)
        assert keys(sim)[1] == (0, "hot")


def test_keys_that_differ_only_in_spaces_or_behind_the_cut_have_different_rows() -> None:
    with Sim(nodes=1) as sim:
        for key in (b"a b", b"a  b", b"", b"k" * 129, b"k" * 130):
            sim.connect("a").pipeline(*[[b"GET", key]] * 200)
            sim.run(0.2)
        shown = sorted(key for _, key in keys(sim))
        assert shown[:3] == ['""', '"a  b"', '"a b"']
        assert [key[:-10] for key in set(shown[3:])] == [f'"{"k" * 128}"... '] * 2
