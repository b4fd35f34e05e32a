"""CLUSTER JOIN: adds the sender's node to the cluster map.

The request and the response are signed with the cluster secret; see `respkv.cluster.join`.
"""

from __future__ import annotations

import hmac

import msgspec

from respkv.cluster.join import REQUEST_BYTES_MAX, JoinRequest, sign_request, sign_response
from respkv.cluster.map import OLDEST_VERSION, ClusterMap
from respkv.cluster.map_store import MapStore
from respkv.commands.core.table import command
from respkv.config import Config, ConfigError
from respkv.config.guessable import GUESSABLE, is_example_secret, weakness
from respkv.config.live import Live
from respkv.control.membership.changes import MembershipChanges
from respkv.net.schema import OLDEST_PROTOCOL
from respkv.peers.admission import outdated_reason
from respkv.peers.peers import Peers
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.reporting.log import audit_log
from respkv.server.auth.access import Access
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.text.address import is_loopback


@command(
    "CLUSTER|JOIN",
    kind="server",
    arity=4,
    flags="noscript no_multi no_auth skip_monitor skip_slowlog",
    group="cluster",
    routing="manages_cluster",
    since="7.4.0",
    summary="Add a node that knows the cluster secret; sent by respkv server --join",
    syntax="request signature",
)
def cluster_join(
    call: Call, live: Live, changes: MembershipChanges, maps: MapStore, peers: Peers, access: Access
) -> Reply | Later:
    data, signature = call.args[2:]
    config = live.config
    secret = _secret_that_signed(call, live, data, signature)
    request = _parse(data, config, maps.current)
    if weakness(secret) and request.node.id not in maps.current.node_ids:  # a member may have lost its disk
        raise errors.generic(f"a cluster secret that {GUESSABLE} adds no node; rotate the secret first")
    if request.lacks_credentials and not access.open and not access.is_default_stored:
        raise errors.generic(
            "the new node would admit clients without a password; give it the cluster's requirepass, user or aclfile"
        )
    try:
        peers.check_listener()
    except ConfigError as error:
        raise errors.generic(f"that member cannot accept peers: {error}") from None
    answer = call.later_exclusive()

    def done(result: ClusterMap | RespError) -> None:
        if isinstance(result, RespError):
            answer(result)
        else:
            encoded = result.to_bytes()
            answer([encoded, sign_response(secret, data, encoded)])

    audit_log.info("join_requested", node=request.node.id, address=call.session.address)
    has_seen_host = config.has_no_host and not call.session.is_unix
    changes.join(request.node, request.zone, done, call.session.local_ip if has_seen_host else "")
    return LATER


def _secret_that_signed(call: Call, live: Live, data: bytes, signature: bytes) -> str:
    """Returns the cluster secret with which the request is signed. Raises RespError."""
    cluster = live.config.cluster
    if not cluster.secret:
        raise errors.generic("that member has no cluster secret; restart it with the new node's cluster.secret")
    secrets = filter(None, (cluster.secret, cluster.alternate_secret)) if len(data) <= REQUEST_BYTES_MAX else ()
    secret = next((each for each in secrets if hmac.compare_digest(signature, sign_request(each, data))), None)
    if secret is None:
        raise errors.generic("wrong cluster secret")
    if is_example_secret(secret) and not is_loopback(call.session.local_ip):
        raise errors.generic("the example cluster secret is public and admits no node; rotate the secret first")
    return secret


def _parse(data: bytes, config: Config, cluster_map: ClusterMap) -> JoinRequest:
    """Decodes a join request. Raises RespError if it is malformed or the new node is incompatible.

    The node must support the cluster version and agree on the election timeout and on TLS between nodes.
    """
    try:
        request = msgspec.msgpack.decode(data, type=JoinRequest)
    except (ValueError, RecursionError) as error:
        raise errors.generic(f"invalid join request: {error}") from None
    if request.protocol < OLDEST_PROTOCOL or request.version < OLDEST_VERSION:
        raise errors.generic(outdated_reason(request.node.id))
    if request.version < cluster_map.version:
        raise errors.generic(f"the cluster has version {cluster_map.version}; upgrade respkv on the new node")
    if request.election_timeout_ms != config.election_timeout_ms:
        raise errors.generic(
            f"election-timeout-ms must be the same on all nodes: the cluster has {config.election_timeout_ms}, the"
            f" new node {request.election_timeout_ms}"
        )
    if {request.tls_cluster, config.tls_cluster} == {"yes", "no"}:
        raise errors.generic(
            f"tls-cluster must be the same on all nodes: the cluster has {config.tls_cluster}, the new node"
            f" {request.tls_cluster}"
        )
    return request
