"""The request and response of `CLUSTER JOIN`, with which a new node asks a member to add it to the cluster map.

The command needs no password. Instead each side signs its message with the cluster secret (HMAC-SHA-256), and the
response's signature also covers the request, which contains a nonce. The secret itself is never sent. Replaying a
request changes nothing, because joining twice has no effect and the ids of removed nodes are refused.

A member that has lost its disk joins again, so every member must know whom to ask (`missing_join`).
"""

from __future__ import annotations

import hashlib
import hmac
from typing import Final

import msgspec

from respkv.cluster.topology import Node, Topology
from respkv.config import Config
from respkv.text.address import is_loopback

REQUEST_BYTES_MAX: Final = 4096


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A node's request to join.

    Attributes:
        version: the newest cluster version that the node supports.
        election_timeout_ms: must be the same on all nodes.
        tls_cluster: the node's option `tls-cluster`.
        lacks_credentials: the node's configuration has no `requirepass`, `user` or `aclfile`.
        protocol: the node's protocol revision. Releases before 0.10.0 send none, and the default refuses them.
    """

    node: Node
    zone: str
    version: int
    election_timeout_ms: int
    nonce: bytes
    tls_cluster: str = ""
    lacks_credentials: bool = False
    protocol: int = 4


def missing_join(config: Config, topology: Topology) -> str:
    """Returns the value that a member of `topology` needs for its option `join`, or "" if it needs none.

    A member whose configuration names no other node takes a lost disk for a first start (`respkv.node.standalone`).
    """
    if config.join or len(config.cluster.nodes) != 1:
        return ""
    others = [node for node in topology.nodes if node.id != config.node]
    if config.shared_port and all(node.host == config.self_node.host for node in others):
        return ""  # `respkv cluster --processes` sets the option at its next start
    scheme = "rediss://" if config.tls_port == config.port else ""
    return ",".join(f"{scheme}{node.address}" for node in others)


def sign_request(secret: str, request: bytes) -> bytes:
    """Returns the signature of an encoded `JoinRequest`."""
    return hmac.digest(secret.encode(), b"join request" + request, hashlib.sha256)


def sign_response(secret: str, request: bytes, cluster_map: bytes) -> bytes:
    """Returns the signature of the response to `request`. The response is the encoded `cluster_map`."""
    signed = b"join response" + hashlib.sha256(request).digest() + cluster_map
    return hmac.digest(secret.encode(), signed, hashlib.sha256)


def stray_loopback_address(node: str, topology: Topology) -> str:
    """Returns the address of `node` if it is a loopback address and another member's is not, and otherwise ""."""
    local = {each.id: each.address for each in topology.nodes if is_loopback(each.host)}
    return local.get(node, "") if len(local) < len(topology.nodes) else ""
