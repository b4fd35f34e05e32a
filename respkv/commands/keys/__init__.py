"""Commands that work on keys of any type."""
