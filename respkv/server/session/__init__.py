"""Per-client state without I/O.

A *session* is a client's protocol state: its user, database, options, subscriptions and open transaction.
"""
