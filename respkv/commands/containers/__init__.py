"""List, set and hash commands."""
