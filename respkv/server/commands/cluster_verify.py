"""CLUSTER VERIFY: compares the replicas of every shard. `respkv verify` sends it.

START requests the comparisons and returns immediately. STATUS returns a JSON array with the progress and the latest
result of each shard's checksum comparison.
"""

from __future__ import annotations

import msgspec

from respkv.commands.core.table import command
from respkv.control.verification.verifier import Verifier
from respkv.replies import errors
from respkv.replies.reply import OK, Reply
from respkv.server.dispatch.call import Call


@command(
    "CLUSTER|VERIFY",
    kind="server",
    arity=3,
    flags="admin noscript no_multi stale",
    group="cluster",
    routing="manages_cluster",
    since="7.4.0",
    summary="Start or observe a comparison of the replicas' checksums",
    tips="nondeterministic_output",
    complexity="O(N) for N shards; the comparison reads all data in the background",
    syntax="(action: START | STATUS)",
)
def cluster_verify(call: Call, verifier: Verifier) -> Reply:
    action = call.args[2].upper()
    if action == b"START":
        verifier.start()
        return OK
    if action == b"STATUS":
        return msgspec.json.encode(verifier.status())
    raise errors.bad_subcommand_syntax(*call.args[:2])
