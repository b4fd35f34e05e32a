"""An import from a running server copies its ACL users on request, and otherwise names them."""

from __future__ import annotations

import subprocess
import sys

import pytest

from respkv.cli import main
from tests.compat.import_sources import PROGRAMS, Connection, Sources
from tests.support.certificates import Authority
from tests.support.cluster import free_ports
from tests.support.running import respkv

BILLING = "ACL", "SETUSER", "billing", "on", ">secret", "~billing:*", "&news", "+@read", "-keys", "(~log +set)"


@pytest.fixture
def source(tmp_path, request):
    with Sources(tmp_path) as sources:
        source = sources.server(program=getattr(request, "param", "redis"))
        source.checked([("SET", "billing:1", 1), BILLING])
        yield source


@pytest.fixture
def target(tmp_path):
    with respkv(tmp_path) as port, Connection(port) as connection:
        yield connection


@pytest.fixture
def run(source, target, capsys):
    def run(*flags, status=0, login=""):
        assert main(["import", source.url, "--once", "--url", f"redis://{login}{target.url}", *flags]) == status
        output = "".join(capsys.readouterr())
        assert "secret" not in output
        assert "#" not in output
        return output

    return run


def test_users_that_are_not_copied_are_named(run, source, target):
    assert "users 'billing' are not copied" in run()
    source("ACL", "SETUSER", "default", "-acl")
    assert "the source does not list them" in run("--replace")
    assert "grant +acl|list" in run("--replace", "--users", status=1)
    assert target("ACL", "USERS") == [b"default"]


@pytest.mark.parametrize("source", PROGRAMS, indirect=True)
def test_a_copied_user_keeps_its_password_and_rules(run, target):
    assert "1 user copied: 'billing'" in run("--users")
    assert "warning" not in run("--users", "--replace")
    target("AUTH", "billing", "secret")
    assert target.checked([("GET", "billing:1"), ("SET", "log", 1)]) == [b"1", b"OK"]
    assert all("NOPERM" in str(each) for each in target.ask([("GET", "other"), ("SET", "billing:1", 2)]))


def test_a_user_who_could_not_replicate_does_not_gain_backup(run, source, target):
    users = {
        "app": ("~*", "+@all", "-sync", "-psync"),
        "selector": ("+get", "(~* +@admin -psync)"),
        "replica": ("~*", "+@all", "-acl"),
    }
    source.checked([("ACL", "SETUSER", name, "on", ">x", *rules) for name, rules in users.items()])
    run("--users")
    allowed = [name for name in users if target("ACL", "DRYRUN", name, "BACKUP", "BEGIN", 0) == b"OK"]
    assert allowed == ["replica"]
    assert "warning" not in run("--users", "--keep-existing")  # the denial is no difference


def test_rules_may_name_server_commands(source, target):
    """It needs a new process, because this one has loaded all commands."""
    source("ACL", "SETUSER", "watcher", "on", ">x", "+info", "+role", "+client|list")
    command = [sys.executable, "-m", "respkv", "import", source.url, "--once", "--users", "--url", target.url]
    subprocess.run(command, check=True)
    assert target("ACL", "DRYRUN", "watcher", "INFO") == b"OK"


def test_a_rule_that_is_not_accepted_is_named(run, monkeypatch):
    monkeypatch.setattr("respkv.admin.transfer.users.fetch_users", lambda _: b"user u on +get +module.command\n")
    assert "the rule '+module.command' of the user 'u'" in run("--users", status=1)


def test_an_existing_user_changes_only_with_replace(run, target):
    target("ACL", "SETUSER", "billing", "on", ">own", "+@all")
    assert "'billing' with other passwords or rules" in run("--users", status=1)
    assert target("DBSIZE") == 0
    assert "kept the existing users 'billing'" in run("--users", "--keep-existing")
    assert target.ask([("AUTH", "billing", "own"), ("AUTH", "default", "any")]) == [b"OK"] * 2
    assert "replaced the existing users 'billing'" in run("--users", "--replace")
    assert target("AUTH", "billing", "secret") == b"OK"


def test_the_logins_of_the_operator_never_change(run, source, target, monkeypatch):
    source.checked([("ACL", "SETUSER", "admin", "off"), ("CONFIG", "SET", "requirepass", "old-secret")])
    monkeypatch.setenv("RESPKVCLI_SOURCE_AUTH", "old-secret")
    target("ACL", "SETUSER", "admin", "on", ">own", "~*", "+@all")
    output = run("--users", "--replace", login="admin:own@")
    assert "kept the existing users 'admin', 'default'" in output
    assert "accepts clients without a password" in output
    assert target.ask([("AUTH", "admin", "own"), ("AUTH", "default", "any")]) == [b"OK"] * 2


@pytest.mark.slow
def test_the_user_of_the_operators_certificate_never_changes(source, tmp_path, capsys):
    authority, tls_port = Authority(tmp_path), free_ports(1)
    certificate, key = authority.issue("node")
    tls = {"port": tls_port, "cert-file": certificate, "key-file": key, "ca-cert-file": authority.file}
    options = (f"--tls-{name}={value}" for name, value in (tls | {"auth-clients-user": "CN"}).items())
    source("ACL", "SETUSER", "operator", "off")
    with respkv(tmp_path, *options) as port, Connection(port) as target:
        target("ACL", "SETUSER", "operator", "on", "~*", "+@all")
        flags = "--once", "--users", "--replace", *authority.tool_flags("operator")
        assert main(["import", source.url, "--url", f"rediss://localhost:{tls_port}", *flags]) == 0
        assert "kept the existing users 'operator'" in capsys.readouterr().err


def test_the_users_of_a_backup_change_existing_ones_only_with_replace(source, target, tmp_path, capsys):
    target.checked([BILLING, ("SET", "key", 1)])
    assert main(["export", str(tmp_path / "backup.rdb"), "--users", "--url", target.url]) == 0
    target("ACL", "SETUSER", "billing", "off")
    target("DEL", "key")
    words = ["import", str(tmp_path / "backup.rdb"), "--users", "--url", target.url]
    assert main(words) == 1
    assert "users 'billing' with other passwords or rules" in capsys.readouterr().err
    assert (target("DBSIZE"), b"off" in target("ACL", "GETUSER", "billing")[1]) == (0, True)
    assert main([*words, "--replace"]) == 0
    assert "replacing the existing users 'billing'\n" in capsys.readouterr().err
