"""Tests that the key prefixes which a user caches give the same verdicts as the rules themselves."""

from __future__ import annotations

import random
from unittest.mock import patch

import pytest

import respkv.commands
import respkv.server.commands  # noqa: F401 - declares the server commands
from respkv.acl.selector import Selector
from respkv.acl.user import User
from respkv.commands.core.table import COMMANDS, spec_keys
from tests.support.seeds import seeds

SPECS = list(dict.fromkeys(each for spec in COMMANDS.values() for each in (spec, *(spec.subcommands or {}).values())))
KEY_RULES = ("~a:*", "%R~a:*", "%W~a:*", "~b:*", "%R~*", "~a:?", "~a\\*", "~[ab]:*", "~a:1", "~*:1")
OTHER_RULES = ("-@write", "-@read", "-set +set|a:1", "db=0", "db=1,2", "(~b:* +@all)", "(~* +@read)", "(~1* +@all)")
WORDS = (b"", *b"a:1 a:1 a:22 a: a* b:1 c 0 1 2 GET DB STORE IFEQ SET STREAMS KEYS".split())


@pytest.mark.parametrize("seed", seeds(quick=2, total=8))
def test_a_user_allows_exactly_what_one_of_its_selectors_allows(seed):
    rng = random.Random(seed)
    for _ in range(6):
        rules = " ".join([*rng.sample(KEY_RULES, rng.randint(1, 3)), *rng.sample(OTHER_RULES, rng.randint(0, 2))])
        user = User(b"app").changed([b"+@all", *rules.encode().split()])
        for spec in SPECS * 3:
            count = spec.arity if spec.arity > 0 else rng.randint(-spec.arity, 3 - spec.arity)
            args, database = [spec.name.encode(), *rng.choices(WORDS, k=count - 1)], rng.randrange(2)
            is_allowed = any(selector.check(spec, args, database) is None for selector in user.selectors)
            assert (user.check(spec, args, database) is None) == is_allowed, (rules, args, database)


@pytest.mark.parametrize("rule", [b"~a:*", b"%R~a:*", b"%W~a:*"])
def test_prefixes_cover_every_key_and_permission_that_a_command_may_need(rule):
    [selector] = User(b"app").changed([b"+@all", b"db=0", rule]).selectors
    rng = random.Random(0)
    for spec in SPECS:
        count = spec.arity if spec.arity > 0 else 2 - spec.arity
        cases = [[word] * count for word in (b"1", b"GET", b"STORE", b"DB")]
        if spec.keys_of is not None:
            cases += [rng.choices([b"1", b"2", b"a:1", b"a:1", b"STORE", b"STREAMS"], k=count) for _ in range(200)]
        for args in cases:
            args[spec.key_slice] = [b"a:1"] * len(args[spec.key_slice])
            if selector.key_prefixes(spec, 0) and set(spec_keys(spec, args)) <= {b"a:1"}:
                assert selector.check(spec, args, 0) is None, (rule, args)


@pytest.mark.parametrize("line", [b"EVALSHA sha 2 a:1 KEY b:1", b"XREAD STREAMS a:1 KEY 0 0", b"ZUNION 2 a:1 KEY"])
def test_prefixes_apply_to_keys_at_variable_positions(line):
    user, spec = User(b"app").changed([b"+@all", b"~a:*"]), COMMANDS[line.split()[0]]
    with patch.object(Selector, "check") as check:
        assert user.check(spec, line.replace(b"KEY", b"a:2").split(), 0) is None
    assert check.call_count == 0
    assert user.check(spec, line.replace(b"KEY", b"b:2").split(), 0) is not None


def test_the_rules_are_evaluated_again_only_when_the_user_changes():
    user, get = User(b"app").changed([b"+@all", b"~a:*"]), COMMANDS[b"GET"]
    assert user.check(get, [b"GET", b"a:1"], 0) is None
    with patch.object(Selector, "check") as check, patch.object(Selector, "key_prefixes") as key_prefixes:
        assert user.check(get, [b"GET", b"a:2"], 0) is None
    assert check.call_count == key_prefixes.call_count == 0
    assert user.changed([b"-get"]).check(get, [b"GET", b"a:1"], 0) is not None
