"""The faults and checks that all clients go through."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from tests.libraries.clients.site import PASSWORDS, Site
from tests.libraries.library import Libraries, Library, wait_for_progress
from tests.support.cluster import NodeProcess

MODES = ("standalone", "sentinel", "cluster")
_NEVER_EXCUSED = re.compile("NOPERM|CROSSSLOT|unknown (sub)?command")

each_site = pytest.mark.parametrize(
    ("settings", "shards"), [("default", 1), ("default", 3), ("manual", 1), ("manual", 3)]
)


@dataclass(frozen=True)
class Client:
    """A client's program.

    Attributes:
        needs_its_node: the modes in which it makes no progress while a node is down.
        needs_a_sole_master: the modes in which it knows no other node while one leads all of several shards.
        takes_locks: it must report locks.
        timeout_error: the error of a timeout so short that a busy machine can exceed it without a fault.
    """

    name: str
    command: Sequence[object]
    modes: Sequence[str] = MODES
    needs_its_node: Sequence[str] = ("standalone",)
    needs_a_sole_master: Sequence[str] = ()
    takes_locks: bool = False
    timeout_error: str | None = None


def run_through_faults(site: Site, settings: str, clients: Sequence[Client]) -> None:
    """Runs each client in all its modes at once. It may see errors during a fault, and must recover by itself."""
    running: Libraries = {}
    failing_over: Libraries = {}
    with ExitStack() as stack:
        for client in clients:
            for mode in client.modes:
                name, command = f"{client.name}-{mode}", [*map(str, client.command), mode, settings, site.network]
                library = Library(command, site.directory / f"{name}.log", site.directory, os.environ | PASSWORDS)
                stack.callback(library.end)
                running[name] = library
                _run_without_errors({name: library}, clients)  # programs that start together would starve the nodes
                if mode not in client.needs_its_node:
                    failing_over[name] = library
        _run_without_errors(running, clients)
        leader = site.leader(0)
        continuing = _able_to_leave(site, leader, failing_over, clients)
        leader.kill()
        _report("while the leader was dead", continuing)
        site.start()
        _report("after the leader's restart", running)
        for node in site.nodes:
            continuing = _able_to_leave(site, node, failing_over, clients)
            assert node.stop() == 0
            _report(f"while {node.name} was stopped", continuing)
            site.start()
            _report(f"after the restart of {node.name}", running)
        site.add_shard()
        _report("during shard add", running)
    for client in clients:
        for mode in client.modes:
            name = f"{client.name}-{mode}"
            _check(site, name, running[name], takes_locks=client.takes_locks)


def _able_to_leave(site: Site, node: NodeProcess, failing_over: Libraries, clients: Sequence[Client]) -> Libraries:
    """Returns the clients that must make progress once `node` is down."""
    if len(site.shard_ids) == 1 or any(site.leader(shard) is not node for shard in site.shard_ids):
        return failing_over
    excused = [f"{client.name}-{mode}" for client in clients for mode in client.needs_a_sole_master]
    for name in excused:
        print(f"{name} may wait for {node.name}, the only master")
    return {name: library for name, library in failing_over.items() if name not in excused}


def _run_without_errors(libraries: Libraries, clients: Sequence[Client]) -> None:
    errors, allowed = wait_for_progress(libraries), {client.timeout_error for client in clients}
    assert all(each.keys() <= allowed for each in errors.values()), f"before any fault: {errors}"


def _report(when: str, libraries: Libraries) -> None:
    try:
        for name, errors in wait_for_progress(libraries).items():
            print(f"{name}, {when}: {errors}")
            assert not any(map(_NEVER_EXCUSED.search, errors)), (name, errors)
    except AssertionError as error:
        error.add_note(when)
        raise


def _check(site: Site, name: str, library: Library, *, takes_locks: bool) -> None:
    assert not library.violations, (name, library.violations[:5])
    assert library.stored, f"{name} has reported no writes"
    assert library.locks_taken or not takes_locks, f"{name} has reported no locks"
    found = dict(zip(library.stored, site.nodes[0].call("MGET", *library.stored), strict=True))
    lost = {key: found[key] for key, value in library.stored.items() if found[key] != value.encode()}
    assert not lost, f"{name} has lost writes: {lost}"
