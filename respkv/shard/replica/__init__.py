"""A shard's replica on one node: its data directory, maintenance, snapshots, repair and leadership transfers.

`replica` assembles it. `store` manages the data directory, `maintenance` syncs and compacts it, `snapshots` sends it to
lagging followers, `membership` changes the shard's members, `leader_transfer` moves its leadership, and `repair`
describes the recovery from corruption. A corrupt replica is *reset*: it discards its data, and the leader refills it
from the log or a snapshot.
"""
