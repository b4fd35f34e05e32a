"""Warnings about settings that are valid but unsafe, for the startup log and for `respkv status`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Final

from respkv.config.guessable import PLACEHOLDER, SECRET_LENGTH_MIN, is_example_secret, weakness
from respkv.config.tree import Config, options

_REMEDIES: Final = {
    "requirepass": (
        "unless you are changing the password, apply them with `respkv reset-users DIR` or remove them; "
        "`default` in `user` or `aclfile` wins"
    ),
    "user": "apply them with `respkv reset-users DIR`, or update them from ACL LIST",
    "aclfile": "apply them with ACL LOAD, or update them with ACL SAVE",
}
_ROTATION: Final = (
    "on all nodes, one step at a time, make the output of openssl rand -hex 32 the alternate secret (the second line of"
    " cluster.secret-file), swap the two secrets, and remove the old one"
)
_REMOVAL: Final = "once no node has it as its first secret, remove it on all nodes"
_MISTAKES: Final = {
    "comment": "`{option}` on {nodes} looks like a comment, but is used as a secret, so anyone who knows that text can"
    " act as a node: {remedy}",
    "placeholder": "`{option}` on {nodes} looks like a variable that was not expanded, and that text itself is the"
    " secret: {remedy}",
    "short": f"`{{option}}` on {{nodes}} is shorter than {SECRET_LENGTH_MIN} characters, so anyone who reaches a peer"
    " port may guess it offline and act as a node: {remedy}",
}


def secret_mistakes(config: Config) -> dict[str, str]:
    """Returns the kind of mistake, by option name, for each secret that is probably not what the operator meant."""
    found = {}
    for name, field in _secret_fields().items():
        value = getattr(config.cluster if "." in name else config, field)
        if not value:
            continue
        if "." in name:
            if (kind := weakness(value)) and not (name == "cluster.secret" and is_example_secret(value)):
                found[name] = kind  # `cluster_warnings` reports the example
        elif any(map(PLACEHOLDER.search, (value,) if isinstance(value, str) else value)):
            found[name] = "placeholder"
    return found


@cache  # each INFO checks them
def _secret_fields() -> dict[str, str]:
    return {name: option.field for name, option in options().items() if option.secret}


def mistake_warning(option: str, kind: str, nodes: Sequence[str]) -> str:
    """Returns the warning for an entry of `secret_mistakes` on `nodes`. A newer node may report an unknown `kind`."""
    remedy = _ROTATION if "." in option else f"respkv expands no variables, so write the value, or use {option}-file"
    remedy = _REMOVAL if option == "cluster.alternate-secret" else remedy
    text = _MISTAKES.get(kind, "`{option}` on {nodes} is probably wrong: see the log")
    return text.format(option=option, nodes=", ".join(nodes), remedy=remedy)


def overridden_warning(option: str, nodes: Sequence[str]) -> str:
    """Returns the warning that the credentials in `option` are not those in force on `nodes`."""
    remedy = _REMEDIES.get(option, "see the log")
    return f"the credentials in `{option}` on {', '.join(nodes)} are not those in force: {remedy}"


def missing_join_warning(node: str, members: str) -> str:
    """Returns the warning that `node` lacks the option `join`, whose value should be `members`."""
    return (
        f"{node} would serve an empty database after losing its disk, because its configuration names no other node:"
        f' add join = "{members}" to it, and restart {node}'
    )


def loopback_warning(node: str, address: str) -> str:
    """Returns the warning that the cluster map lists `node` at a loopback `address`, and other members elsewhere."""
    return (
        f"the map lists {node} at {address}, which other machines cannot reach: set host, and record that address with"
        " `respkv node address`"
    )


def cluster_warnings(nodes: int, replicas: int, *, has_example_secret: bool) -> dict[str, str]:
    """Returns warnings by option name for a cluster of `nodes` nodes that keeps `replicas` replicas of each shard."""
    found = {}
    if nodes > 1 and replicas == 1:
        found["cluster.replicas"] = (
            f"the cluster has {nodes} nodes but keeps one replica of each shard, so losing a node loses its keys: "
            "once it has nodes on three machines, run `respkv shard replicas 3`"
        )
    if nodes > 1 and has_example_secret:
        found["cluster.secret"] = (
            "the cluster uses the published example secret, so anyone who reaches a peer port can act as a node: "
            "set cluster.secret on all nodes to the output of openssl rand -hex 32"
        )
    return found


def secret_warnings(config: Config) -> dict[str, str]:
    """Returns a warning for each secret that is short or probably a mistake, by option name."""
    return {name: mistake_warning(name, kind, [config.node]) for name, kind in secret_mistakes(config).items()}
