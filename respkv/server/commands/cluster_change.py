"""CLUSTER CHANGE: plans, begins and observes membership changes.

The CLI commands `respkv node`, `respkv shard` and `respkv change` send it.

The reply is JSON. STATUS describes the nodes, the shards and the running change. Any other request returns its plan.
PLAN is a dry run. CONFIRM takes the token that identifies a plan, and fails with TRYAGAIN if the request would now have
another plan.
"""

from __future__ import annotations

from functools import partial

import msgspec

from respkv.cluster.topology import Node
from respkv.commands.core.args import integer
from respkv.commands.core.table import command
from respkv.config.values import HOST, NODE_ID, Parser
from respkv.constants.tunables import Tunables
from respkv.control.membership.changes import MembershipChanges
from respkv.control.planning import planner, shard_planner
from respkv.control.planning.planner import Decision, Request
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.reporting.log import audit_log
from respkv.server.dispatch.call import LATER, Call, Later

_WORDS_MAX = 128
_WORD_BYTES_MAX = 255


@command(
    "CLUSTER|CHANGE",
    kind="server",
    arity=-3,
    flags="admin noscript no_multi stale",
    group="cluster",
    routing="manages_cluster",
    since="7.4.0",
    summary="Plan, begin or observe a membership change",
    tips="nondeterministic_output",
    complexity="O(N * M) for N nodes and M shards",
    syntax="[mode: PLAN | CONFIRM token] request [argument...]",
)
def cluster_change(call: Call, changes: MembershipChanges, tunables: Tunables) -> Reply | Later:
    args = call.args[2:]
    if len(args) > _WORDS_MAX or any(len(word) > _WORD_BYTES_MAX for word in args):
        raise errors.bad_subcommand_syntax(*call.args[:2])
    mode = args[0].upper()
    if mode == b"STATUS" and len(args) == 1:
        return msgspec.json.encode(changes.status())
    if mode == b"PLAN":
        request = _request(call, args[1:], tunables.migration_slots_max)
        answer = call.later_exclusive()
        changes.plan(request, lambda outcome: answer(_reply(outcome)))
        return LATER
    words = args[2:] if mode == b"CONFIRM" else args
    request = _request(call, words, tunables.migration_slots_max)
    token = args[1].decode(errors="replace") if mode == b"CONFIRM" else None
    event = audit_log.bind(
        request=b" ".join(words).decode(errors="backslashreplace"),
        user=call.session.user.name.decode(errors="backslashreplace"),
        address=call.session.address,
    )
    answer = call.later_exclusive()

    def done(outcome: Decision | RespError) -> None:
        if isinstance(outcome, RespError):
            event.warning("change_requested", error=outcome.text)
        else:
            event.warning("change_requested", state=outcome.plan.state)
        answer(_reply(outcome))

    changes.submit(request, done, token)
    return LATER


def _reply(outcome: Decision | RespError) -> Reply:
    return outcome if isinstance(outcome, RespError) else msgspec.json.encode(outcome.plan)


def _request(call: Call, words: list[bytes], slots_max: int) -> Request:
    """Parses a change request, such as `REMOVE node`, into a function that plans it. Raises RespError if invalid."""
    match [word.upper() for word in words[:1]] + words[1:]:
        case [b"REMOVE", node]:
            return partial(planner.remove, node=_id(node))
        case [b"REPLACE", old, new]:
            return partial(planner.replace_node, old=_id(old), new=_id(new))
        case [b"ADDRESS", node, host, *ports] if len(ports) == 3:
            return partial(planner.set_address, node=Node(_id(node), _parse("host", HOST, host), *map(_port, ports)))
        case [b"REPLICAS", count]:
            return partial(planner.set_replicas, count=integer(count))
        case [b"MOVE", shard, source, target]:
            return partial(planner.move, shard=integer(shard), source=_id(source), target=_id(target))
        case [b"ADD-SHARD", shard]:
            return partial(shard_planner.add, shard=integer(shard), slots_max=slots_max)
        case [b"REMOVE-SHARD", shard]:
            return partial(shard_planner.remove, shard=integer(shard), slots_max=slots_max)
        case [b"REBALANCE"]:
            return partial(shard_planner.rebalance, slots_max=slots_max)
        case [b"CANCEL", *rest] if [word.upper() for word in rest] in ([], [b"ROLLBACK"]):
            return partial(planner.cancel, rolls_back=bool(rest))
        case [b"UPGRADE", *dead]:
            return partial(planner.upgrade, dead=[_id(node) for node in dead])
    raise errors.bad_subcommand_syntax(*call.args[:2])


def _id(word: bytes) -> str:
    return _parse("node id", NODE_ID, word)


def _port(word: bytes) -> int:
    port = integer(word)
    if not 1 <= port <= 65535:
        raise errors.generic(f"a port must be between 1 and 65535, not {port}")
    return port


def _parse(what: str, parse: Parser, word: bytes) -> str:
    try:
        return str(parse(word.decode(errors="replace")))
    except ValueError as error:
        raise errors.generic(f"the {what} {error}") from None
