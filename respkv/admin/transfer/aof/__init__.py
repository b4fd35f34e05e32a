"""Converts an *AOF*, Redis's append-only file of commands, to an RDB file that can be imported (`replay`)."""
