"""A shard's replica on one node: its data directory, maintenance, snapshots, repair and leadership transfers.

`replica` assembles it. `store` manages the data directory, `maintenance` syncs and compacts it, `snapshots` sends it to
lagging followers, `membership` changes the shard's members, `leadership` decides which replica leads, `space` halts it
on a full disk, and `repair` describes the recovery from corruption.
"""
