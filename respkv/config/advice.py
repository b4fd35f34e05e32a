"""Warnings about cluster settings that are valid but unsafe, for the startup log and for `respkv status`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from respkv.config.example import is_example_secret
from respkv.config.tree import Cluster

SECRET_LENGTH_MIN: Final = 32  # 128 bits as hexadecimal digits
_REMEDIES: Final = {
    "requirepass": "apply them with `respkv reset-users DIR` or remove them; `default` in `user` or `aclfile` wins",
    "user": "apply them with `respkv reset-users DIR`, or update them from ACL LIST",
    "aclfile": "apply them with ACL LOAD, or update them with ACL SAVE",
}


def overridden_warning(option: str, nodes: Sequence[str]) -> str:
    """Returns the warning that the credentials in `option` are not those in force on `nodes`."""
    remedy = _REMEDIES.get(option, "see the log")
    return f"the credentials in `{option}` on {', '.join(nodes)} are not those in force: {remedy}"


def cluster_warnings(nodes: int, replicas: int, *, has_example_secret: bool) -> dict[str, str]:
    """Returns warnings by option name for a cluster of `nodes` nodes that keeps `replicas` replicas of each shard."""
    found = {}
    if nodes > 1 and replicas == 1:
        found["cluster.replicas"] = (
            f"the cluster has {nodes} nodes but keeps one replica of each shard, so losing a node loses its keys: "
            "once it has nodes on three machines, run respkv shard replicas 3"
        )
    if nodes > 1 and has_example_secret:
        found["cluster.secret"] = (
            "the cluster uses the published example secret, so anyone who reaches a peer port can act as a node: "
            "set cluster.secret on all nodes to the output of openssl rand -hex 32"
        )
    return found


def secret_warnings(cluster: Cluster) -> dict[str, str]:
    """Returns a warning for each short secret, by option name.

    A node answers anyone who connects to its peer port with an HMAC of known data, against which guesses can be tested.
    """
    secrets = {"cluster.secret": cluster.secret, "cluster.alternate-secret": cluster.alternate_secret}
    return {
        option: f"the secret is shorter than {SECRET_LENGTH_MIN} characters, so anyone who reaches the peer port may"
        " guess it offline and act as a node: rotate it to the output of openssl rand -hex 32"
        for option, secret in secrets.items()
        if 0 < len(secret) < SECRET_LENGTH_MIN and not is_example_secret(secret)
    }
