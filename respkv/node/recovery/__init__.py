"""Offline recovery of a cluster that has lost its majority, as `respkv recover` performs it.

`survey` summarizes each survivor's directory. `plan` derives the *recovery plan* from the summaries: the nodes and
replicas that the rebuilt cluster keeps. `rewrite` applies it to one directory. `start` uses the same steps to run a
copy of a member's directory as a single node. `slot_owners` and `slot_state` reconcile shards that have returned to
different moments of a slot migration. `corrupt_replicas` rebuilds a kept replica that no repair could.
"""
