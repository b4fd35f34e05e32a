"""`respkv keyslot`: prints the hash slot, shard and leader of a key."""

from __future__ import annotations

import os
from typing import Any

from respkv.admin.client import Client, ClientError, as_dict, parse_info
from respkv.cli.servers import address_of
from respkv.control.status_info import from_info
from respkv.keyspace.hash_slot import slot_of
from respkv.text.printable import printable


def run(key: str, url: str | None) -> int:
    slot = slot_of(os.fsencode(key))
    if url is None:
        print(f"slot {slot}")
        return 0
    with Client(address_of(url), is_admin=True) as client:
        client.identify()
        shards = client.call("CLUSTER", "SHARDS")
        numbers = _shard_numbers(client, len(shards))
    for number, shard in zip(numbers, shards, strict=True):
        found = as_dict(shard)
        ranges = found[b"slots"]
        if any(ranges[i] <= slot <= ranges[i + 1] for i in range(0, len(ranges), 2)):
            print(f"slot {slot}, shard {number}, leader {_leader(found[b'nodes'])}")
            return 0
    print(f"slot {slot}, not owned by any shard")
    return 1


def _shard_numbers(client: Client, count: int) -> list[str]:
    """Returns the number of each of the `count` entries of CLUSTER SHARDS, which omits shards without slots."""
    try:
        status = from_info(parse_info(client.text("INFO", "everything")))
    except ClientError as error:
        if error.code != "NOPERM":
            raise
        return ["unknown"] * count
    numbers = range(count) if status is None else [shard.id for shard in status.shards if shard.slots]
    return list(map(str, numbers)) if len(numbers) == count else ["unknown"] * count


def _leader(nodes: list[Any]) -> str:
    for node in map(as_dict, nodes):
        if node.get(b"role") == b"master":
            return f"{printable(node.get(b'ip', b'?'))}:{node.get(b'port') or node.get(b'tls-port', 0)}"
    return "unknown"
