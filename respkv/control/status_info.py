"""Converts a `ClusterStatus` (members, shards and any membership change) to the fields of `INFO membership`, and back.

Monitoring tools such as `respkv status` use INFO instead of `CLUSTER CHANGE STATUS` so that they need no admin rights.
Lists of node ids are joined by `+`. No value needs escaping: ids, zones and hosts contain none of `,=+`, and free text
always has a field of its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count, takewhile
from typing import Final

from msgspec.structs import asdict

from respkv.cluster.topology import Node
from respkv.control.status import ChangeStatus, ClusterStatus, MemberStatus, ShardStatus

_SHARD_PREFIX: Final = "members_shard"
_OUTLOOK_PREFIX: Final = "outlook_"


def to_info(status: ClusterStatus) -> dict[str, object]:
    """Returns the fields of `INFO membership`. Those that describe a membership change exist only while it runs."""
    fields: dict[str, object] = {
        "history_id": status.history_id,
        "cluster_version": status.version,
        "upgrade_due": int(status.is_upgrade_due),
        "map_revision": status.revision,
        "members_down": sum(not node.is_alive for node in status.nodes),
        "members_removed": "+".join(status.removed),
        "shards_removed": "+".join(map(str, status.removed_shards)),
        "shards_without_majority": sum(not status.has_majority(shard) for shard in status.shards),
        "change_running": int(status.change is not None),
    }
    if (change := status.change) is not None:
        fields |= {
            "change_id": change.id,
            "change_title": change.title,
            "change_cancelled": int(change.is_cancelled),
            "change_steps": change.steps,
            "change_steps_done": change.steps_done,
            "change_shard": "" if change.shard is None else change.shard,
            "change_percent": change.percent,
            "change_waiting_for": change.waiting_for,
            "change_slots": change.slots,
            "change_slots_moved": change.slots_moved,
            "change_keys_copied": change.keys_copied,
            "change_blocked_by": change.blocked_by,
        }
    for index, node in enumerate(status.nodes):
        fields[f"member{index}"] = (
            f"id={node.id},host={node.host},port={node.port},cluster_port={node.cluster_port},"
            f"peer_port={node.peer_port},tls_port={node.tls_port},zone={node.zone},version={node.version or 0},"
            f"state={'up' if node.is_alive else 'down'},since_ms={node.since_ms}"
        ) + (f",recorded={node.recorded}" if node.recorded else "")
        if node.outlook:
            fields[_OUTLOOK_PREFIX + node.id] = node.outlook
    for shard in status.shards:
        fields[f"{_SHARD_PREFIX}{shard.id}"] = (
            f"leader={shard.leader or ''},voters={'+'.join(shard.voters)},"
            f"non_voters={'+'.join(shard.non_voters)},target={'+'.join(shard.replicas)},slots={shard.slots}"
        )
    return fields


def from_info(info: Mapping[str, str]) -> ClusterStatus | None:
    """Parses the INFO sections `respkv` and `membership`. Returns None if they are absent or invalid.

    INFO reports neither the last finished change nor warnings, so the result's `last_change` and `warnings` are empty.
    """
    try:
        return ClusterStatus(
            node=info["node"],
            history_id=info.get("history_id", ""),
            revision=int(info["map_revision"]),
            epoch=int(info["epoch"]),
            version=int(info["cluster_version"]),
            nodes=tuple(_member(values, info) for values in _numbered(info, "member")),
            removed=_ids(info["members_removed"]),
            shards=tuple(_shard(name, line) for name, line in info.items() if name.startswith(_SHARD_PREFIX)),
            removed_shards=tuple(map(int, _ids(info["shards_removed"]))),
            change=_change(info) if info["change_running"] == "1" else None,
            last_change=None,
            warnings=(),
        )
    except (KeyError, ValueError):
        return None


def _numbered(info: Mapping[str, str], prefix: str) -> list[dict[str, str]]:
    """Parses the `name=value,...` fields `<prefix>0`, `<prefix>1` and so on."""
    names = takewhile(info.__contains__, (f"{prefix}{index}" for index in count()))
    return [_values(info[name]) for name in names]


def _values(line: str) -> dict[str, str]:
    return dict(part.split("=", 1) for part in line.split(","))


def _ids(joined: str) -> tuple[str, ...]:
    return tuple(filter(None, joined.split("+")))


def _member(values: dict[str, str], info: Mapping[str, str]) -> MemberStatus:
    node = Node(values["id"], values["host"], *(int(values[name]) for name in ("port", "cluster_port", "peer_port")))
    return MemberStatus(
        **asdict(node),
        address=node.address,
        tls_port=int(values["tls_port"]),
        zone=values["zone"],
        version=int(values["version"]) or None,
        is_alive=values["state"] == "up",
        since_ms=int(values["since_ms"]),
        recorded=values.get("recorded", ""),
        outlook=info.get(_OUTLOOK_PREFIX + node.id, ""),
    )


def _shard(name: str, line: str) -> ShardStatus:
    values = _values(line)
    return ShardStatus(
        id=int(name.removeprefix(_SHARD_PREFIX)),
        slots=int(values["slots"]),
        leader=values["leader"] or None,
        replicas=_ids(values["target"]),
        voters=_ids(values["voters"]),
        non_voters=_ids(values["non_voters"]),
    )


def _change(info: Mapping[str, str]) -> ChangeStatus:
    return ChangeStatus(
        id=int(info["change_id"]),
        title=info["change_title"],
        is_cancelled=info["change_cancelled"] == "1",
        steps=int(info["change_steps"]),
        steps_done=int(info["change_steps_done"]),
        shard=int(info["change_shard"]) if info["change_shard"] else None,
        percent=int(info["change_percent"]),
        waiting_for=info["change_waiting_for"],
        slots=int(info["change_slots"]),
        slots_moved=int(info["change_slots_moved"]),
        keys_copied=int(info["change_keys_copied"]),
        blocked_by=info["change_blocked_by"],
    )
