"""Per-client state without I/O: identity, options, subscriptions and the open transaction."""
