"""The values that are fixed in a release: its versions, and its internal timeouts and limits."""
