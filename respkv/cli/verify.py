"""`respkv verify`: has the cluster compare the replicas of every shard, and prints the result."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from typing import Final

import msgspec

from respkv.admin.client import Address, Client, ClientError
from respkv.cli.credentials import with_login_hint
from respkv.cli.output import print_error, progress, say
from respkv.cli.servers import address_of
from respkv.cluster.comparison import ComparisonStatus
from respkv.replies.errors import KnownError

MISMATCH: Final = 1
INCOMPLETE: Final = 3
TIMEOUT_S: Final = 30.0
POLL_S: Final = 0.2
REMEDY: Final = (
    "To refill a replica that differs, stop its node, move its shard-N directory away and start the node again."
    " Do that only while all other replicas are up."
)


def run(url: str, *, as_json: bool) -> int:
    address = address_of(url)
    try:
        shards = _compare(address)
    except ClientError as error:
        is_unknown = KnownError.of(error) in (KnownError.UNKNOWN_SUBCOMMAND, KnownError.CLUSTER_DISABLED)
        text = f"{address} cannot compare replicas: it is not a respkv node"
        print_error(text if is_unknown else with_login_hint(str(error)))
        return 1
    if as_json:
        print(msgspec.json.format(msgspec.json.encode(shards)).decode())
    else:
        for shard in shards:
            for line in _describe(shard):
                say(f"shard {shard.shard}: {line}")
    if any(shard.report.mismatch for shard in shards):
        print(REMEDY, file=sys.stderr)
        return MISMATCH
    return INCOMPLETE if any(each.problem or not each.report.last or each.report.last.skipped for each in shards) else 0


def _compare(address: Address) -> list[ComparisonStatus]:
    """Starts the comparisons and waits for them. Raises ClientError."""
    with Client(address, TIMEOUT_S, is_admin=True) as client, progress("comparing replicas") as on_progress:
        client.call("CLUSTER", "VERIFY", "START")
        while True:
            try:
                shards = msgspec.json.decode(client.text("CLUSTER", "VERIFY", "STATUS"), type=list[ComparisonStatus])
            except msgspec.DecodeError as error:
                raise ClientError(f"{address} sent an unexpected reply: {error}") from None
            if not any(shard.is_pending for shard in shards):
                return shards
            on_progress(int(100 * sum(map(_fraction_done, shards))), 100 * len(shards))
            time.sleep(POLL_S)


def _fraction_done(shard: ComparisonStatus) -> float:
    running = shard.report.running
    if not shard.is_pending:
        return 1.0
    if running is None or not running.request:
        return 0.0
    return min(0.99, (running.keys + running.keys_read) / max(1, running.keys_total))


def _describe(shard: ComparisonStatus) -> Iterator[str]:
    mismatch, last = shard.report.mismatch, shard.report.last
    if mismatch is not None:
        yield f"MISMATCH: {mismatch.describe()}"
    for name in shard.lost_keys:
        yield f"LOST: no replica can read {name}"
    if shard.problem or last is None:
        yield f"not compared, because {shard.problem}"
        return
    if len(last.replicas) == 1:
        yield f"{last.replicas[0]} holds the only replica; it is intact ({last.keys:,} records)"
    elif last.replicas and last.mismatch is None:
        yield f"{', '.join(last.replicas)} match ({last.keys:,} records)"
    for name, reason in last.skipped.items():
        yield f"{name} was not compared, because {reason}"
