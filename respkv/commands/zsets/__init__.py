"""Sorted set and geospatial commands."""
