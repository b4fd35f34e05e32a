"""`strict-standalone`: the standalone view refuses the commands of Redis Cluster, as a standalone Redis does.

respkv's tools still need the topology, and may reach no other port. A connection with their client name is therefore
exempt. That grants nothing: ACL rules still apply, and the cluster view gives the same answers.
"""

from __future__ import annotations

from typing import Final

from respkv.admin.client_name import CLIENT_NAME
from respkv.commands.core.table import Spec
from respkv.config import Config
from respkv.server.session.session import Session

SLOT_MAP_COMMANDS: Final = frozenset(("cluster|slots", "cluster|shards", "cluster|nodes"))
"""A cluster client sends one of these when it starts."""
_EXEMPT_NAME: Final = CLIENT_NAME.encode()


def is_strict(config: Config, session: Session) -> bool:
    """Returns whether the cluster must be hidden from this client."""
    return config.strict_standalone and not session.cluster_view and session.name != _EXEMPT_NAME


def needs_cluster_support(spec: Spec) -> bool:
    """Returns whether a standalone Redis knows the command, but refuses it."""
    return spec.group == "cluster" and not spec.subcommands and not spec.routing.manages_cluster
