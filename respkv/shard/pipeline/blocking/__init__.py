"""Tracks this node's clients that wait in BLPOP and the like, and the elements that they have not received."""
