"""The state machine of a shard: executes commands on the leader and applies entries on every replica.

An execution produces replies and records, and leaves the *applied state*, the data as of the last applied entry,
unchanged. If its entry is not committed, it has no effect. A slow execution is suspended between loop iterations, so
that other clients are served.
"""
