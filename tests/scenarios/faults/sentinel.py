"""Asks the Sentinel ports of a simulated cluster for the master, and for a failover."""

from __future__ import annotations

from tests.sim.node import address_of


def master_of(sim, name):
    """Returns the master that a node names, or None if it names none."""
    with sim.connect(name, sentinel=True) as wire:
        address = wire("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster")
    return address and next(each for each in sim.world.names if address_of(each).host.encode() == address[0])


def agreed_master(sim, names="abc"):
    """Waits until all of these nodes name the same one of them as the master, and returns it."""

    def agreed():
        first, *others = (master_of(sim, name) for name in names)
        return first if first in list(names) and set(others) == {first} else None

    return sim.run_until(agreed, "the nodes agree on a master")


def fail_over(sim, name, password=""):
    with sim.connect(name, sentinel=True) as wire:
        if password:
            wire(f"AUTH {password}")
        return wire("SENTINEL FAILOVER mymaster")
