"""Stream and consumer group commands.

A *pending entry* has been delivered to a consumer group, but not yet acknowledged.
"""
