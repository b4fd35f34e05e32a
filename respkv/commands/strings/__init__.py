"""String and bitmap commands."""
