"""The leader's work: executes batches, and proposes their writes as log entries."""
