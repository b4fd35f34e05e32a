"""Tests client connections: HELLO, AUTH, RESET, QUIT and CLIENT."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import hiredis
import pytest

from respkv.keyspace.hash_slot import slot_of
from tests.sim.cluster import Sim
from tests.support.replies import error
from tests.support.wire import Wire


@pytest.fixture
def password(sim: Sim) -> bytes:
    """Requires a password that is deliberately not valid UTF-8."""
    assert sim.call("a", [b"CONFIG", b"SET", b"requirepass", b"s\xffcret"]) == b"OK"
    return b"s\xffcret"


def clients(wire: Wire, command: str = "CLIENT LIST") -> list[dict[str, str]]:
    text = wire(command).decode()
    return [dict(field.split("=", 1) for field in line.split(" ")) for line in text.splitlines()]


def address_of(wire: Wire) -> str:
    return "{}:{}".format(*wire.socket.address)


def pack(*words: str | bytes) -> bytes:
    return bytes(hiredis.pack_command(words))


# --- connection commands ---


def test_nothing_is_executed_after_an_http_post_closes_the_connection(wire: Wire, sim: Sim) -> None:
    wire.send("POST / HTTP/1.1", "SET evil 1")
    assert wire.rest() == b""
    with sim.connect("a") as other:
        assert other("INCR {evil}behind") == 1
        assert other("GET evil") is None


def test_hello_switches_the_protocol_of_its_own_reply(wire: Wire) -> None:
    assert wire.raw("HELLO 3").startswith(b"%7\r\n$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n")
    assert wire.raw("CLIENT GETNAME") == b"_\r\n"
    assert wire.raw("HELLO 2").startswith(b"*14\r\n")
    assert wire.raw("CLIENT GETNAME") == b"$-1\r\n"


def test_hello_reports_the_mode_of_the_port(sim: Sim) -> None:
    for cluster_view, mode in ((False, b"standalone"), (True, b"cluster")):
        with sim.connect("a", cluster_view=cluster_view) as wire:
            assert b"$4\r\nmode\r\n$%d\r\n%b\r\n" % (len(mode), mode) in wire.raw("HELLO")


def test_a_rejected_hello_applies_only_the_options_before_the_error(wire: Wire) -> None:
    assert error(wire([b"HELLO", b"3", b"SETNAME", b"me", b"NONSENSE"])).startswith("ERR Syntax error in HELLO")
    assert wire.raw("CLIENT GETNAME") == b"$2\r\nme\r\n"


def test_reset_restores_the_default_connection_state(sim: Sim) -> None:
    with sim.connect("a", cluster_view=True) as wire:
        wire.raw("HELLO 3 SETNAME me")
        wire("READONLY")
        assert clients(wire, "CLIENT INFO")[0]["flags"] == "r"
        assert wire.raw("RESET") == b"+RESET\r\n"
        now = clients(wire, "CLIENT INFO")[0]
        assert (now["flags"], now["name"], now["resp"]) == ("N", "", "2")


def test_commands_after_quit_are_not_executed(wire: Wire, sim: Sim) -> None:
    wire.send("PING", "QUIT", "SET after-quit 1", "PING")
    assert wire.rest() == b"+PONG\r\n+OK\r\n"
    with sim.connect("a") as other:
        assert other("EXISTS after-quit") == 0


def test_select_allows_only_database_0_on_the_cluster_port(sim: Sim) -> None:
    with sim.connect("a") as wire, sim.connect("a", cluster_view=True) as cluster:
        assert wire("SELECT 15") == cluster("SELECT 0") == b"OK"
        assert error(wire("SELECT 16")) == "ERR DB index is out of range"
        assert error(cluster("SELECT 1")) == "ERR SELECT is not allowed in cluster mode"


def test_readonly_and_asking_require_the_cluster_port(sim: Sim) -> None:
    with sim.connect("a") as wire, sim.connect("a", cluster_view=True) as cluster:
        for command in ("READONLY", "READWRITE", "ASKING"):
            assert error(wire(command)) == "ERR This instance has cluster support disabled"
            assert cluster(command) == b"OK"


# --- authentication ---


def test_an_unauthenticated_client_can_only_authenticate_or_reset(sim: Sim, password: bytes) -> None:
    with sim.connect("a") as wire:
        for command in ("PING", "GET a", "SET a 1", "CLIENT ID", "INFO", "NONSENSE"):
            assert error(wire(command)).startswith(("NOAUTH ", "ERR unknown command")), command
        assert error(wire("HELLO 3")).startswith("NOAUTH HELLO must be called")
        assert error(wire("AUTH wrong")).startswith("WRONGPASS")
        assert error(wire([b"AUTH", b"somebody", password])).startswith("WRONGPASS")
        assert wire("RESET") == b"RESET"
        assert wire([b"AUTH", password]) == b"OK"
        assert wire("PING") == b"PONG"


def test_hello_can_authenticate(sim: Sim, password: bytes) -> None:
    with sim.connect("a") as wire:
        assert error(wire("HELLO 3 AUTH default wrong")).startswith("WRONGPASS")
        assert b"proto" in wire.raw([b"HELLO", b"3", b"AUTH", b"default", password])
        assert wire("PING") == b"PONG"


def test_reset_logs_out(sim: Sim, password: bytes) -> None:
    with sim.connect("a") as wire:
        wire([b"AUTH", b"default", password])
        assert wire("RESET") == b"RESET"
        assert error(wire("GET a")).startswith("NOAUTH")


def test_a_new_password_does_not_affect_authenticated_clients(sim: Sim) -> None:
    with sim.connect("a") as old:
        old("CONFIG SET requirepass p")
        with sim.connect("a") as new:
            assert old("PING") == b"PONG"
            assert error(new("PING")).startswith("NOAUTH")
            old([b"CONFIG", b"SET", b"requirepass", b""])
            assert new("PING") == b"PONG"  # authentication is not required without a password
            assert new("GET nothing") is None


# --- CLIENT ---


def test_client_list_reports_the_fields_of_each_client(wire: Wire, sim: Sim) -> None:
    with sim.connect("a") as other:
        other("CLIENT SETNAME other")
        other("CLIENT SETINFO lib-name tests")
        other("CLIENT SETINFO LIB-VER 1.2")
        other("GET a")
        number = other("CLIENT ID")
        found = clients(wire, f"CLIENT LIST ID {number}")
        assert len(found) == 1
        line = found[0]
        assert line["addr"] == address_of(other)
        assert line["laddr"] == "127.0.0.1:1"
        assert (line["name"], line["lib-name"], line["lib-ver"]) == ("other", "tests", "1.2")
        assert (line["cmd"], line["user"], line["resp"], line["flags"]) == ("client|id", "default", "2", "N")
        assert number in [int(each["id"]) for each in clients(wire)]
        assert (line["qbuf"], clients(wire, "CLIENT INFO")[0]["qbuf"]) == ("0", "26")  # the CLIENT INFO command itself
        assert clients(wire, "CLIENT INFO")[0]["cmd"] == "client|info"
        assert clients(wire, "CLIENT LIST TYPE pubsub") == []


FILLED = ("qbuf", "argv-mem", "multi-mem", "obl", "oll", "omem")


@contextmanager
def listed(wire: Wire, sim: Sim, *commands: bytes) -> Iterator[Callable[[], dict[str, int]]]:
    """Opens a client that sends `commands` and reads nothing. Yields a function that returns its buffer sizes."""
    with sim.connect("a") as other:
        number = other("CLIENT ID")
        other.socket.stop_reading()
        other.socket.sendall(b"".join(commands))

        def line() -> dict[str, int]:
            [found] = clients(wire, f"CLIENT LIST ID {number}")
            held = {name: int(found[name]) for name in (*FILLED, "tot-mem")}
            assert held["tot-mem"] >= sum(held[name] for name in FILLED if name != "oll")
            return held

        yield line


def test_client_list_counts_a_partially_received_command(wire: Wire, sim: Sim) -> None:
    half = pack("SET", "key", b"v" * 200_000)[:-100_000]
    with listed(wire, sim, half) as line:
        sim.run_until(lambda: line()["qbuf"] >= 100_000)
        assert (line()["argv-mem"], line()["multi-mem"], line()["omem"]) == (len("SETkey"), 0, 0)


def test_client_list_counts_unread_replies(wire: Wire, sim: Sim) -> None:
    wire([b"SET", b"k", b"v" * 4_000_000])
    with listed(wire, sim, pack("GET", "k") * 20) as line:
        sim.run_until(lambda: line()["omem"] > 1_000_000)
        sim.run_until(lambda: line()["qbuf"] >= 10 * len("GETk"))  # the deferred commands
        assert (line()["oll"], line()["argv-mem"]) == (1, 0)


def test_client_list_counts_commands_queued_by_multi(wire: Wire, sim: Sim) -> None:
    with listed(wire, sim, pack("MULTI"), pack("SET", "k", b"v" * 100_000)) as line:
        sim.run_until(lambda: line()["multi-mem"] > 100_000)


def test_client_list_counts_a_command_in_flight_and_the_replies_queued_after_it(wire: Wire, sim: Sim) -> None:
    sim.slow_disk("a", 2)
    sent = pack("INCR", "count") + pack("ECHO", "x" * 1000)
    with listed(wire, sim, sent) as line:
        sim.run_until(lambda: line()["oll"] == 1)  # ECHO may run in a later time slice than INCR
        assert (line()["argv-mem"], line()["omem"]) == (len(sent), len("$1000\r\n") + 1000 + len("\r\n"))


def test_client_info_counts_its_own_request_and_earlier_unsent_replies(wire: Wire) -> None:
    wire.send("PING", "CLIENT INFO")
    assert wire.reply() == b"PONG"
    found = dict(pair.split("=", 1) for pair in wire.reply().decode().split(" "))
    assert (found["qbuf"], found["argv-mem"]) == (str(len(pack("PING") + pack("CLIENT", "INFO"))), "10")
    assert (found["obl"], found["rbs"], found["omem"]) == (str(len("+PONG\r\n")), found["obl"], "0")


def test_a_disconnected_client_leaves_client_list(wire: Wire, sim: Sim) -> None:
    with sim.connect("a") as other:
        number = other("CLIENT ID")
        assert clients(wire, f"CLIENT LIST ID {number}")
    sim.run_until(lambda: not clients(wire, f"CLIENT LIST ID {number}"))


def test_client_names_with_spaces_or_special_characters_are_rejected(wire: Wire) -> None:
    for name in (b"a b", b"a\nb", b"\x80", b"\x7f"):
        assert error(wire([b"CLIENT", b"SETNAME", name])).startswith("ERR Client names cannot contain")
        assert error(wire([b"CLIENT", b"SETINFO", b"lib-name", name])).startswith("ERR lib-name cannot contain")
    assert error(wire("CLIENT SETINFO nonsense x")) == "ERR Unrecognized option 'nonsense'"


def test_client_kill_selects_by_address_and_by_filters(wire: Wire, sim: Sim) -> None:
    with sim.connect("a") as first, sim.connect("a") as second, sim.connect("a") as third:
        assert first("PING") == third("PING") == b"PONG"
        assert wire(f"CLIENT KILL {address_of(first)}") == b"OK"
        assert first.rest() == b""
        last_counts = f"ID 999999 ID {second('CLIENT ID')}"
        assert wire(f"CLIENT KILL {last_counts} TYPE normal USER default") == 1
        assert second.rest() == b""
        assert wire(f"CLIENT KILL ADDR {address_of(third)}") == 1
        assert third.rest() == b""
        assert wire("CLIENT KILL TYPE pubsub") == 0
        assert wire("PING") == b"PONG"


def test_client_list_and_client_kill_support_the_same_filters(wire: Wire, sim: Sim) -> None:
    def listed(filters: str) -> set[int]:
        found = wire(f"CLIENT LIST {filters}")
        assert isinstance(found, bytes), filters
        return {int(line.split()[0].removeprefix(b"id=")) for line in found.splitlines()}

    own = wire("CLIENT ID")
    with sim.connect("a") as other:
        for line in ("CLIENT SETNAME seeker", "CLIENT SETINFO LIB-NAME lib", "CLIENT SETINFO LIB-VER 1", "SELECT 3"):
            assert other(line) == b"OK"
        client_id = other("CLIENT ID")
        address = address_of(other)
        for filters in (
            "NAME seeker", "LIB-NAME lib LIB-VER 1", "DB 3", f"ADDR {address}", f"ID {client_id} 999999",
            f"NOT-ID {own}", "IP 127.0.0.1 USER default TYPE normal FLAGS N SKIPME YES", "NOT-NAME x NOT-DB 0",
            "LADDR 127.0.0.1:1 DB 3",
        ):  # fmt: skip
            assert listed(filters) == {client_id}, filters
        assert listed("NOT-TYPE pubsub") == {own, client_id}
        for filters in ("MAXAGE 1000", "IDLE 1000", "NAME x", "NOT-IP 127.0.0.1"):
            assert listed(filters) == set(), filters
        for filters, text in (
            ("FLAGS Z", "Unknown flags found in the provided filter: Z"),
            ("MAXAGE 0", "maxage should be greater than 0"),
            ("IDLE x", "idle is not an integer or out of range"), ("NAME", "syntax error"),
            ("NOT-IDLE 1", "syntax error"),
        ):  # fmt: skip
            assert error(wire(f"CLIENT LIST {filters}")) == error(wire(f"CLIENT KILL ID 1 {filters}")) == f"ERR {text}"
        assert wire("CLIENT KILL NAME seeker DB 3") == 1
        assert other.rest() == b""


def test_a_client_that_kills_itself_gets_the_reply_first(wire: Wire) -> None:
    number = wire("CLIENT ID")
    assert wire(f"CLIENT KILL ID {number}") == 0  # SKIPME defaults to yes
    assert wire(f"CLIENT KILL ID {number} SKIPME no") == 1
    assert wire.rest() == b""


def test_any_command_accepts_keys_in_two_slots_of_one_shard() -> None:
    with Sim(nodes=1, shards=3) as sim, sim.connect("a") as wire:
        a, b = sim.keys_of_shard(0, 2)
        assert slot_of(a.encode()) != slot_of(b.encode())
        assert wire(f"MSET {a} 2 {b} 1") == b"OK"
        lines = (f"RENAME {a} {b}", f"COPY {b} {a}", f"MSETNX {a} 3 {b} 3", f"DECR {a}")
        assert list(map(wire, lines)) == [b"OK", 1, 0, 1]
        assert wire(f"MGET {a} {b}") == [b"1", b"2"]
        assert wire(f"RENAME {a} {{{a}}}") == b"OK"
        assert wire(f"DEL {{{a}}} {b}") == 2


@pytest.mark.parametrize("zone", ["", "eu-west-1a"])
def test_info_and_hello_report_the_zone_as_valkey_does(zone: str) -> None:
    with Sim(nodes=1, zone=zone) as sim:
        for cluster_view in (False, True):
            wire = sim.connect("a", cluster_view=cluster_view)
            assert wire("HELLO 2")[14:] == ([b"availability_zone", zone.encode()] if zone else [])
            assert f"\r\navailability_zone:{zone}\r\n".encode() in wire("INFO server")
            assert wire("CONFIG GET availability-zone") == [b"availability-zone", zone.encode()]
