"""Forces a Raft configuration on a stopped replica, to recover a shard that has lost its majority.

This bypasses the membership change safety rules of `respkv.raft.reconfiguration`. The caller must ensure that no other
replica of the old configuration can ever reach the new one with its old state.
"""

from __future__ import annotations

from respkv.raft.configuration import UNKNOWN, Configuration
from respkv.raft.identity import Identity
from respkv.raft.log import ShardLog, VoterStatus


def force_configuration(shard_log: ShardLog, identity: Identity, configuration: Configuration, term: int) -> int:
    """Appends `configuration` as an entry of `term`, marks the replica as allowed to vote, and returns the index.

    The configuration is in effect at the next start. If it makes this replica the only voter, the replica then elects
    itself and commits its whole log. The log must not end before the last entry applied to the replica's data, and the
    caller must flush the journal.

    Raises:
        ValueError: `term` is not above every term that the replica knows.
        OSError: the file `identity`, which caches the committed configuration, cannot be written.
    """
    if term <= max(shard_log.term, shard_log[-1][2]):
        raise ValueError(f"term {term} is not above the terms of shard {shard_log.shard}")
    index = shard_log.last_index + 1
    if identity.configuration(shard_log.shard).at >= index:  # it would override the new entry
        identity.keep_configuration(shard_log.shard, UNKNOWN)
    shard_log.setCurrentTerm(term, None)
    shard_log.add(configuration.to_entry(), index, term)
    shard_log.set_voter_status(VoterStatus.VOTER)
    return index
