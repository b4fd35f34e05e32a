"""Parses and formats what people type and read: addresses, quoted words, sizes and durations."""
