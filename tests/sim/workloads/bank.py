"""Scripts that move money between undeclared keys, with several calls on each shard.

A *bank* is a group of keys, its accounts, that is spread over the shards. An account is a string, or a hash whose
fields add up to its balance. All start absent, and may be overdrawn, so the balances of a bank always add up to zero.
`tests.sim.checks.model` specifies the operations `PAYMENT` and `AUDIT`.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Sequence

from tests.sim.checks.linearizable import Operation
from tests.sim.checks.model import AUDIT, NEXT, PAYMENT, keys_of
from tests.sim.workloads.cross_shard_workload import key_on

KIND = "bank"
_STEMS = (b"ab", b"hb", b"ab", b"ab", b"hb", b"hb")  # of a bank's accounts; `model.read_of` takes `h` for a hash
_FIELDS = tuple(b"%c" % letter for letter in b"abcdefghijkl")

_BALANCE = b"""
    local function balance(account)
      if account:sub(1, 1) ~= 'h' then return tonumber(redis.call('GET', account) or 0) end
      local sum = 0
      for _, value in ipairs(redis.call('HVALS', account)) do sum = sum + value end
      return sum
    end
"""
_AUDIT = b"""%b
    local balances = {}
    for i, account in ipairs(ARGV) do balances[i] = balance(account) end
    return balances
""" % _BALANCE  # fmt: skip
_PAYMENT = b"""%b
    local fails_after, field, limit, balances = tonumber(ARGV[1]), ARGV[2], tonumber(ARGV[3]), {}
    local function add(account, amount)
      if account:sub(1, 1) == 'h' then return redis.call('HINCRBY', account, field, amount) end
      redis.call('SET', account, balance(account) + amount)
    end
    for i = 4, #ARGV - 1 do
      local amount = balance(ARGV[i]) %% limit + 1
      add(ARGV[i], -amount)
      add(ARGV[i + 1], amount)
      if i - 3 == fails_after then redis.call('INCRBY', ARGV[i], 'no number') end
    end
    for i = 4, #ARGV do balances[i - 3] = balance(ARGV[i]) end
    return balances
""" % _BALANCE  # fmt: skip
SCRIPTS = {PAYMENT: _PAYMENT, AUDIT: _AUDIT}


def command(number: int, shards: int, rng: random.Random) -> list[bytes]:
    """Returns an operation on the bank `number`."""
    accounts = [
        key_on((number + at) % shards, shards, b"%b%d:%d" % (stem, number, at)) for at, stem in enumerate(_STEMS)
    ]
    neighbors = accounts[rng.randrange(shards) :: shards]  # they share a founding shard
    rng.shuffle(accounts)
    declared, field, limit = rng.choice((b"0", b"1")), rng.choice(_FIELDS), rng.randint(2, 99)
    match rng.randrange(12):
        case 0 | 1 | 2 | 3:
            fails_after = rng.choice((0, 0, 0, 0, 1, 2))
            return [PAYMENT, declared, b"%d" % fails_after, field, b"%d" % limit, *accounts[: rng.randint(2, 6)]]
        case 4 | 5 if len(neighbors) > 1:  # it needs no round, so it can follow a change of leader at once
            return [PAYMENT, b"1", b"0", field, b"%d" % limit, *rng.sample(neighbors, 2)]
        case 6:
            return [
                b"TRANSACTION",
                b"",
                NEXT,
                *_add(accounts[0], field, -limit),
                NEXT,
                *_add(accounts[1], field, limit),
            ]
        case 7 | 8:
            return [b"HGETALL" if accounts[0].startswith(b"h") else b"GET", accounts[0]]
        case _:
            return [AUDIT, declared, *accounts]


def _add(account: bytes, field: bytes, amount: int) -> list[bytes]:
    if account.startswith(b"h"):
        return [b"HINCRBY", account, field, b"%d" % amount]
    return [b"INCRBY", account, b"%d" % amount]


def as_eval(args: Sequence[bytes]) -> list[bytes]:
    """Returns the command that executes one of the `SCRIPTS`."""
    name, declared = args[:2]
    verb = b"EVAL_RO" if name == AUDIT and int(declared) else b"EVAL"
    return [verb, SCRIPTS[name], declared, *keys_of(args)[: int(declared)], *args[2:]]


def audits(operations: Iterable[Operation]) -> Iterator[Operation]:
    """Yields the audits that have returned balances."""
    return (each for each in operations if each.args[0] == AUDIT and isinstance(each.reply, list))
