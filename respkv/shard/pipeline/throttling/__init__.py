"""Throttles work on its client's node: costly commands, and writes to a search index that is behind."""
