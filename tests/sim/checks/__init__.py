"""The invariants, and the checks of the history and the final state."""
