"""Stream and consumer group commands."""
