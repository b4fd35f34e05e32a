"""The peer service in docs/internals/extending.md works as that page says."""

from __future__ import annotations

import os
import re
import textwrap

from respkv.server.server import Server
from tests.docs.text import ROOT
from tests.sim.cluster import Sim


def test_a_peer_service_needs_only_its_module_and_an_entry_in_the_list(monkeypatch):
    section = (ROOT / "docs/internals/extending.md").read_text().partition("## Adding a peer service")[2]
    source = textwrap.dedent(re.search(r"```python\n(.*?) *```", section, re.DOTALL)[1])
    exec(compile(source, "docs/internals/extending.md", "exec", dont_inherit=True), module := {})
    services, listed = {}, Server._list_services

    def list_services(server):
        services[server.node] = module["Pids"](server.messenger)
        return [*listed(server), services[server.node]]

    monkeypatch.setattr(Server, "_list_services", list_services)
    everyone = dict.fromkeys("bc", os.getpid())
    with Sim(nodes=3) as sim:
        sim.run_until(lambda: services["a"].of == everyone)
        sim.kill("b")
        sim.run_until(lambda: set(services["a"].of) == {"c"})
        sim.start("b")
        sim.run_until(lambda: services["a"].of == everyone and set(services["b"].of) == {"a", "c"})
