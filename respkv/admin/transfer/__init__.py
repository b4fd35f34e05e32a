"""Moves data to and from other Redis-protocol servers, by RDB files and the replication stream."""
