"""Establishes which cluster and node a data directory belongs to, and that it shares its history with the peers."""
