"""One scenario for each rule of `docs/internals/membership.md`, on the cluster of `tests.sim.members`."""
