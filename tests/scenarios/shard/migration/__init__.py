"""What a source and a target shard do in each step of a slot migration."""
