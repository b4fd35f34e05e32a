"""What a node may do, given the cluster version and the releases that its peers run."""

from __future__ import annotations

from respkv import errors
from respkv.cluster.map import DOCUMENTS_VERSION, MEMBERSHIP_VERSION, REPAIR_VERSION
from respkv.cluster.map_store import MapStore
from respkv.peers.messenger import Messenger
from respkv.peers.service import Service


class Capabilities(Service):
    """Says which of the features that need a later cluster version a command may use."""

    def __init__(self, maps: MapStore, messenger: Messenger) -> None:
        self._maps = maps
        self._messenger = messenger
        self._versions: dict[str, int] = {}  # the cluster version that each peer supported when last connected

    def link_up(self, peer: str) -> None:
        self._versions[peer] = self._messenger.version_of(peer)

    def has_transactions(self) -> bool:
        """Returns whether cross-shard transactions are allowed."""
        return self._maps.current.version >= MEMBERSHIP_VERSION

    def expects_transactions(self) -> bool:
        """Returns whether cross-shard transactions are allowed, or are about to be.

        A new cluster raises its version automatically once all of its nodes are connected.
        """
        return self.has_transactions() or (self._maps.is_new and all(map(self._messenger.version_of, self._others())))

    def may_split_slots(self) -> bool:
        """Returns whether SCAN may return a cursor that points inside a slot.

        That requires every node to be newer than `bf34db6`, which ends a SCAN at any cursor that is not a slot number.
        """
        if self._maps.current.version >= MEMBERSHIP_VERSION:
            return True
        return all(self._versions.get(peer, 0) >= MEMBERSHIP_VERSION for peer in self._others())

    def expects_version(self, version: int) -> bool:
        """Returns whether the cluster is new, and as far as is known will reach `version` once all nodes connect."""
        return self._maps.is_new and all(supported >= version for supported in self._versions.values())

    def has_version(self, version: int) -> bool:
        """Returns whether the cluster version is at least `version`."""
        return self._maps.current.version >= version

    def require_version(self, version: int, feature: str) -> None:
        """Raises RespError unless the cluster version is at least `version`, which the named `feature` needs.

        A node sends a new map on a link before anything else, so a leader allows whatever its peers forward.
        """
        if self.has_version(version):
            return
        if version <= REPAIR_VERSION and not self.has_version(DOCUMENTS_VERSION):  # a feature of JSON or search
            raise errors.needs_documents(is_new=self.expects_version(DOCUMENTS_VERSION))
        raise errors.needs_version(version, feature, is_new=self.expects_version(version))

    def limits_kept_replies(self) -> bool:
        """Returns false beside a node of 0.6.0 or earlier, which keeps 10,000 blocked clients' replies of any size."""
        return min(map(self._messenger.protocol_of, self._messenger.peers), default=2) >= 2

    def has_markers(self) -> bool:
        """Returns whether replicas may store markers for unreadable keys."""
        return self._maps.current.version >= REPAIR_VERSION

    def has_extended_search(self) -> bool:
        """Returns whether all nodes understand the search commands, definitions and headers of cluster version 4."""
        return self.has_version(REPAIR_VERSION)

    def _others(self) -> list[str]:
        return [node for node in self._maps.current.node_ids if node != self._messenger.node]
