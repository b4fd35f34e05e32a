"""The rules of the gate in `docs/internals/migration.md`. `tests.sim.slot_moves` lists the hash tags."""
