"""The numbered rules of `docs/internals/migration.md`. `tests.sim.slot_moves` lists the hash tags."""
