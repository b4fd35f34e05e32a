"""Carries batches and reads to the leader, and recovers their outcomes if a response is lost."""
