"""The user record reads back as the users that it was made from, and what 0.9.0 stored is repaired."""

from __future__ import annotations

import random

import pytest

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.acl.record import repaired
from respkv.acl.user import default_user
from respkv.acl.users import Users, UsersError
from respkv.replies.reply import RespError
from respkv.text.quoting import escaped
from tests.support.seeds import seeds

NBSP = "\u00a0".encode()
PIECES = [
    *(b"a", b"0", b"*", b"(", b")", b'"', b"'", b"\\", b"|", b"#", b"~", b"+get", b"on", b"user", b"\xff", b"\x85"),
    *(b" ", b"\n", b"\r", b"\t", b"\0", b"\x1c", NBSP, "\u2028".encode(), b"\nuser other on nopass"),
]
PREFIXES = [b"~", b"%R~", b"%W~", b"%RW~", b"&", b"+select|", b"+get|", b">"]
WORDS = (
    b"on off nopass resetkeys allchannels +@all -@all +@read -@dangerous +select -select -set +config|get -client|kill "
    b"+client %R~* %W~* db=1,2 resetdbs clearselectors +json.get"
).split()


def random_text(rng: random.Random) -> bytes:
    return b"".join(rng.choices(PIECES, k=rng.randrange(4)))


def random_rule(rng: random.Random, *, may_nest: bool = True) -> bytes:
    if may_nest and rng.random() < 0.3:
        rules = [random_rule(rng, may_nest=False) for _ in range(rng.randrange(3))]
        return b"(%b)" % b" ".join(rng.choice([rule, b'"%b"' % escaped(rule)]) for rule in rules)
    return rng.choice(WORDS) if rng.random() < 0.5 else rng.choice(PREFIXES) + random_text(rng)


def effects(users: Users) -> dict[bytes, object]:
    return {name: user.effect for name, user in users.items()}


@pytest.mark.parametrize("seed", seeds(2, 30))
def test_a_change_is_refused_or_reads_back_from_the_record_the_file_and_an_export(seed: int) -> None:
    rng, default, accepted = random.Random(seed), default_user(), 0
    users, refusals = Users({b"default": default}), []
    for _ in range(250):
        name, rules = rng.choice([b"app", b"app", random_text(rng)]), [random_rule(rng) for _ in range(2)]
        try:
            changed = users.with_rules(name, rules, every_channel=False)
            record = changed.to_record()
        except RespError as error:
            refusals.append(error.text)
            continue
        accepted += 1
        assert repaired(record) == (record, [])
        assert effects(Users.from_record(record, default)) == effects(changed)
        assert effects(Users.from_text(changed.to_text(), "file", default, every_channel=True)) == effects(changed)
        restored = Users({}).with_rules(name, changed[name].describe().split(b" "), every_channel=False)
        assert restored[name].effect == changed[name].effect
        users = Users({name: changed[name], b"default": default} if rng.random() < 0.8 else {b"default": default})
    assert accepted > 50
    assert not [text for text in refusals if "read back" in text]  # the parser has a reason for each


@pytest.mark.parametrize(
    ("rule", "pattern"),
    [(b"(~a) +get)", b"a)"), (b"(~it's +get)", b"it's"), (b'("~\\"a\\"" +get)', b'"a"'), (b"(~f(x) +get)", b"f(x)")],
)
def test_a_selector_keeps_parentheses_and_quotes(rule: bytes, pattern: bytes) -> None:
    record = Users({}).with_rules(b"app", [rule], every_channel=False).to_record()
    root, selector = Users.from_record(record, default_user())[b"app"].selectors
    assert (list(selector.keys), selector.describe_commands(), root.commands) == ([pattern], b"-@all +get", 0)


def test_a_change_is_refused_if_its_text_would_mean_something_else() -> None:
    users = Users({}).with_rules(b"app", [b"+select|0"], every_channel=False)
    users[b"app"].selectors[0].first_words["select"] = ["0 +get"]  # as a future fault in a rule's checks would allow
    with pytest.raises(RespError, match="User 'app' cannot be stored: its rules would not read back"):
        users.to_record()


ENCODED = b"+permissions:" + b"resetchannels db=1 -@all +select|1\nuser other on +@all +set".hex().encode()


@pytest.mark.parametrize(
    ("stored", "permissions"),
    [
        (b"~a ~cache:*%b+get resetchannels -@all +get" % NBSP, b"~a resetchannels -@all +get"),
        (b"resetchannels -@all +select|0 1 +set", b"resetchannels -@all +select|0 +set"),
        (b"&* +@all -select +select|0 (1 -set", b"&* +@all -select +select|0 -set"),
        (b"&* +@all -select +select|0\n -set", b"&* +@all -select +select|0 -set"),
        (b"&* +@all -select +select|0\n# -set", b"&* +@all -select +select|0 -set"),
        (b"&* -@all +select|3\nuser other on nopass ~* +@all +set", b"&* -@all +select|3 +set"),
        (b"&* -@all +select|3\nuser default on nopass", b"&* -@all +select|3"),
        (b"resetchannels -@all +select| 1 nopass +@all", b"resetchannels -@all"),
        (b"resetchannels -@all +select|a\tb", b"resetchannels -@all"),
        (b"~* ~a resetchannels -@all", b"~* resetchannels -@all"),
        (b"&* -@all (~a) &* +@all -del)", b'&* -@all ("~a)" &* +@all -del)'),
        (b"&* -@all (~a'b' &* -@all) (&* -@all +select|0 1)", b"""&* -@all ("~a'b'" &* -@all) (&* -@all +select|0)"""),
        (ENCODED, b"resetchannels db=1 -@all +select|1 +set"),
    ],
)
def test_rules_that_0_9_0_stored_are_repaired(stored: bytes, permissions: bytes) -> None:
    record = b"user app on %b\nuser default off resetchannels -@all\nuser user%b1 on &* -@all\n" % (stored, NBSP)
    users = Users.from_record(record, default_user())
    assert users.lines() == [b"user app on " + permissions, b"user default off resetchannels -@all"]
    assert repaired(record)[1] == [b"app", b"user%b1" % NBSP]
    assert repaired(users.to_record())[1] == []


def test_only_unambiguous_users_are_salvaged() -> None:
    record = b"user a on &* -@all\nuser b on later-rule\nuser c on &* +@all\nuser c on &* -@all\n"
    with pytest.raises(UsersError):
        Users.from_record(record, default_user())
    assert [name for name, user in Users.salvaged(record).items() if user.enabled] == [b"a"]
    assert list(Users.salvaged(record)) == [b"a", b"b", b"c", b"default"]
