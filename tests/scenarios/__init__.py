"""Scripted scenarios on the simulated cluster, `tests.sim.cluster.Sim`, which documents the common controls."""
