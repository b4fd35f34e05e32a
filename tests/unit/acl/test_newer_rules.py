"""ACL files with the rules of Redis 8 and Valkey 9."""

from __future__ import annotations

import pytest

import respkv.server.server  # noqa: F401 - completes the command table
from respkv.acl.catalog import catalog
from respkv.acl.foreign import is_unimplemented
from respkv.acl.user import default_user
from respkv.acl.users import Users, UsersError
from respkv.commands.core.table import CATEGORIES, resolve


def described(rules: str) -> bytes:
    return Users.from_text(f"user u {rules}\n".encode(), "users.acl", default_user())[b"u"].describe()


@pytest.mark.parametrize("base", ["+@all", "-@all +get"])
@pytest.mark.parametrize(
    "rule", ["alldbs", "+@array", "-@topk", "+VADD", "-hotkeys|get", "+cluster|migration", "+ft.sugadd"]
)
def test_rules_about_missing_features_change_nothing(base: str, rule: str) -> None:
    assert described(f"{base} {rule} ({base} {rule})") == described(f"{base} ({base})")


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        ("+@json", "JSON.GET JSON.SET"),
        ("+@search", "FT.SEARCH FT.CREATE"),
        ("+@read", "GET JSON.GET FT.SEARCH"),
        ("+@write", "JSON.SET FT.CREATE"),
        ("+@all -@json", "GET FT.SEARCH FT.CREATE"),
        ("+@all -@search +ft.search", "GET JSON.GET JSON.SET FT.SEARCH"),
        ("+@all -@write", "GET JSON.GET FT.SEARCH"),
        ("+@read +@write -@json -@search", "GET"),
        ("+JSON.GET +json.debug|memory +json.debug|fields", "JSON.GET"),
    ],
)
def test_rules_select_json_and_search_commands_and_survive_the_record(rules: str, allowed: str) -> None:
    users = Users.from_text(f"user u on ~* {rules}\n".encode(), "users.acl", default_user())
    commands = ["GET k", "JSON.GET k", "JSON.SET k $ 1", "FT.SEARCH i *", "FT.CREATE i SCHEMA f TAG"]
    for user in (users[b"u"], Users.from_record(users.to_record(), default_user())[b"u"]):
        calls = [command.encode().split() for command in commands]
        assert [args[0] for args in calls if user.check(resolve(args), args, 0) is None] == allowed.encode().split()


@pytest.mark.parametrize(
    "rules", ["-@all +@json", "+@all -@search", "-@all +@read", "+@all -@json +json.get", "-@all +@bloom -bf.add"]
)
def test_module_commands_are_described_by_category(rules: str) -> None:
    assert described(rules) == b"off resetchannels " + rules.encode()


def test_no_rule_about_a_known_command_is_dropped() -> None:
    assert not any(map(is_unimplemented, [*catalog().bits, *(f"@{name}" for name in CATEGORIES)]))


@pytest.mark.parametrize(
    ("rules", "shown"),
    [("DB=2,01,+1", b" db=1,2"), ("db=1 db=99", b" db=99"), ("db=1 resetdbs", b" resetdbs"), ("db=1 alldbs", b"")],
)
def test_the_last_database_rule_counts(rules: str, shown: bytes) -> None:
    selector = b"resetchannels%b -@all" % shown
    assert described(f"{rules} ({rules})") == b"off %b (%b)" % (selector, selector)


@pytest.mark.parametrize("rule", ["db=", "db=1,", "db=1,,2", "db=a", "db=1_0", "db=-1", "db=99999999999"])
def test_an_invalid_database_rule_is_refused(rule: str) -> None:
    with pytest.raises(UsersError, match=r"users.acl:1: (Syntax error|The provided database ID is out of range)"):
        described(rule)


def test_the_record_has_database_rules_as_text_and_reads_the_encoding_of_0_9_0() -> None:
    text = b"user a on >pw ~a(* &x +@all -del (db=2 ~* +get)\n"
    users = Users.from_text(text, "users.acl", default_user())
    assert users.to_record().splitlines() == users.lines()
    user = users[b"a"]
    encoded = b"user a %b +permissions:%b\n" % (user.describe_credentials(), user.describe_permissions().hex().encode())
    for record in (users.to_record(), encoded):
        assert Users.from_record(record, default_user()).lines() == users.lines()


def test_comment_lines_are_ignored() -> None:
    assert list(Users.from_text(b"# user a on\n  #\nuser b\n", "users.acl", default_user())) == [b"b", b"default"]


def test_a_misspelled_command_is_refused() -> None:
    with pytest.raises(UsersError, match="Unknown command"):
        described("+@all -flushal")


def test_only_the_changed_users_of_a_record_are_repaired_and_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    examined: list[bytes] = []
    monkeypatch.setattr("respkv.acl.record._repaired_line", lambda line: examined.append(line) or line)
    before = Users.from_text(b"user a on +get\nuser b on db=1\nuser c\nuser d\n", "users.acl", default_user())
    changed = before.with_rules(b"c", [b"+set"], every_channel=False).without([b"d"])
    after = Users.from_record(changed.to_record(), default_user(), before.values())
    assert after.lines() == changed.lines()
    assert [name for name in after if after[name] is before[name]] == [b"a", b"b", b"default"]
    assert examined == [b"user c off resetchannels -@all +set"]
