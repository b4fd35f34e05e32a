"""How a node presents itself to clients: its endpoints and its Redis version."""
