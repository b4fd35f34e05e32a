"""The command table and the helpers that command implementations share."""
