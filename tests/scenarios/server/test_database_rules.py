"""Valkey's `db=` rule: no command, transaction or script reaches a forbidden database."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.cluster import Sim
from tests.support.wire import Wire

DENIED = "NOPERM No permissions to access database"


@pytest.fixture
def admin(sim: Sim) -> Iterator[Wire]:
    with sim.connect("a") as wire:
        assert wire("FLUSHALL") == wire("SET secret 0") == b"OK"
        assert wire("ACL SETUSER tenant reset on >pw ~* &* +@all db=1,2") == b"OK"
        yield wire
        assert (wire("GET secret"), wire("DBSIZE")) == (b"0", 1)


@pytest.fixture
def tenant(sim: Sim, admin: Wire) -> Iterator[Wire]:
    """A connection of a user who may use databases 1 and 2. It is still in database 0."""
    with sim.connect("a") as wire:
        assert wire("AUTH tenant pw") == b"OK"
        yield wire


def test_commands_that_use_data_need_the_selected_database(tenant: Wire) -> None:
    for line in (
        "GET secret", "SET secret 1", "KEYS *", "SCAN 0", "RANDOMKEY", "DBSIZE", "FLUSHDB", "WATCH secret",
        "BLPOP queue 0", "EVAL return(1) 0", "MOVE secret 1", "COPY secret stolen DB 1", "MEMORY USAGE secret",
        "OBJECT ENCODING secret", "CLUSTER GETKEYSINSLOT 0 1",
    ):  # fmt: skip
        assert str(tenant(line)) == DENIED, line
    assert (tenant("PING"), tenant("SPUBLISH channel m")) == (b"PONG", 0)
    assert (tenant("SELECT 1"), tenant("SET k v"), tenant("GET k")) == (b"OK", b"OK", b"v")


def test_commands_need_the_databases_that_they_name(tenant: Wire, admin: Wire) -> None:
    assert tenant("SELECT 1") == tenant("SET k v") == b"OK"
    backups = (
        "BACKUP BEGIN 0",
        "BACKUP CUT",
        "BACKUP CLAIM 0 1",
        "BACKUP INFO",
        "BACKUP LOG 0 1",
        "BACKUP REPORT x",
        "BACKUP FORGET",
    )
    for line in ("FLUSHALL", *backups, "MOVE k 0", "COPY k c DB 2 REPLACE db 0", "SWAPDB 1 0", "SELECT 3"):
        assert str(tenant(line)) == DENIED, line
    assert admin("ACL LOG 1")[0][2:8] == [b"reason", b"database", b"context", b"toplevel", b"object", b"3"]
    assert (tenant("COPY k c DB 2"), tenant("MOVE k 2"), tenant("FLUSHDB")) == (1, 1, b"OK")
    assert "out of range" in str(tenant("SELECT 99"))


def test_a_transaction_is_checked_against_the_database_that_it_selects(tenant: Wire, admin: Wire) -> None:
    for line in ("MULTI", "SELECT 1", "GET secret"):
        assert tenant(line) in (b"OK", b"QUEUED")
    assert tenant("EXEC") == [b"OK", None]
    assert (tenant("MULTI"), str(tenant("SELECT 0")), tenant("DISCARD")) == (b"OK", DENIED, b"OK")
    for line in ("MULTI", "SELECT 2", "SET k v"):
        assert tenant(line) in (b"OK", b"QUEUED")
    admin("ACL SETUSER tenant db=3")
    assert [str(reply).endswith("no permission to access the database") for reply in tenant("EXEC")] == [True, True]


def test_a_script_cannot_leave_the_permitted_databases(tenant: Wire) -> None:
    tenant("SELECT 1")
    assert tenant("EVAL return(redis.call('select',2)) 0") == b"OK"
    assert tenant("EVAL return(redis.acl_check_cmd('select','0')) 0") is None
    for call in ("'select',0", "'flushall'", "'move','k',0"):
        assert "can't access the database" in str(tenant(f"EVAL redis.call({call}) 0"))
    assert (tenant("MULTI"), tenant("EVAL redis.call('select',0) 0")) == (b"OK", b"QUEUED")
    assert "can't access the database" in str(tenant("EXEC")[0])


def test_each_selector_has_its_own_databases(tenant: Wire, admin: Wire) -> None:
    admin("ACL SETUSER tenant (db=0 ~* +get +select)")
    assert (tenant("GET secret"), "NOPERM" in str(tenant("DEL secret"))) == (b"0", True)
    assert tenant("SELECT 1") == b"OK"
    assert "can't run this command" in str(tenant("EVAL redis.call('select',0)redis.call('del','secret') 0"))


def test_a_blocked_client_is_released_when_it_loses_its_database(sim: Sim, tenant: Wire, admin: Wire) -> None:
    tenant("SELECT 1")
    tenant.send("BLPOP queue 0")
    sim.run_until(lambda: b"blocked_clients:1" in admin("INFO clients"), "the client is blocked")
    admin("ACL SETUSER tenant resetdbs")
    assert tenant.rest_of_line() == f"-{DENIED}\r\n".encode()
