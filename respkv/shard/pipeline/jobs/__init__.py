"""The requests that a node submits for itself in the background, and their pacing."""
