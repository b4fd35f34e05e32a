"""The request and response of `CLUSTER JOIN`, with which a new node asks a member to add it to the cluster map.

The command needs no password. Instead each side signs its message with the cluster secret (HMAC-SHA-256), and the
response's signature also covers the request, which contains a nonce. The secret itself is never sent. Replaying a
request changes nothing, because joining twice has no effect and the ids of removed nodes are refused.
"""

from __future__ import annotations

import hashlib
import hmac
from typing import Final

import msgspec

from respkv.cluster.topology import Node

REQUEST_BYTES_MAX: Final = 4096


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A node's request to join.

    Attributes:
        version: the newest cluster version that the node supports.
        election_timeout_ms: must be the same on all nodes.
        tls_cluster: the node's option `tls-cluster`.
        lacks_credentials: the node's configuration has no `requirepass`, `user` or `aclfile`.
        protocol: the node's protocol revision. 0.9.0 sends none.
    """

    node: Node
    zone: str
    version: int
    election_timeout_ms: int
    nonce: bytes
    tls_cluster: str = ""
    lacks_credentials: bool = False
    protocol: int = 4


def sign_request(secret: str, request: bytes) -> bytes:
    """Returns the signature of an encoded `JoinRequest`."""
    return hmac.digest(secret.encode(), b"join request" + request, hashlib.sha256)


def sign_response(secret: str, request: bytes, cluster_map: bytes) -> bytes:
    """Returns the signature of the response to `request`. The response is the encoded `cluster_map`."""
    signed = b"join response" + hashlib.sha256(request).digest() + cluster_map
    return hmac.digest(secret.encode(), signed, hashlib.sha256)
