"""The state machine of a shard: executes commands on the leader and applies entries on every replica."""
