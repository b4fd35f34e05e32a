"""Three nodes on loopback addresses of their own, with the ports of the manual."""

from __future__ import annotations

import json
import random
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from respkv.admin.client import Address, Client
from tests.docs.text import DOCS, ROOT
from tests.support.certificates import Authority
from tests.support.cluster import REPLY_S, START_S, NodeProcess, TestCluster, environment, wait_until

PASSWORDS = {"PASSWORD": "of-admin", "APP_PASSWORD": "of-app", "SENTINEL_PASSWORD": "of-sentinel", "SECRET": "s" * 64}


class SiteNode(NodeProcess):
    """A node whose administrator connects to `url`."""

    url = ""

    def call(self, *args: str | bytes, timeout_s: float = REPLY_S) -> Any:
        assert self.running, f"{self.name} ended:\n{self.log()[-3000:]}"
        with Client(Address.parse(self.url), timeout_s) as client:
            return client.call(*args)


def _tutorial_options() -> dict[str, Any]:
    text = (DOCS / "tutorial.md").read_text().split("cat > common.toml <<END\n")[1].partition("[cluster]")[0]
    for name, value in PASSWORDS.items():
        text = text.replace(f"${name}", value)
    return tomllib.loads(text)


class Site(TestCluster):
    """With the `manual` settings, the nodes are configured as in the tutorial. Otherwise they have their defaults."""

    def __init__(self, directory: Path, settings: str, shards: int) -> None:
        self.directory, self.shard_ids, self.nodes = directory, list(range(shards)), []
        self.network = "127.{}.{}.".format(*random.SystemRandom().sample(range(1, 255), 2))
        hosts = {f"n{number}": f"{self.network}{number}" for number in (1, 2, 3)}
        members = ", ".join(f'{{ id = "{name}", host = "{host}", port = 6379 }}' for name, host in hosts.items())
        cluster = f'[cluster]\nsecret = "{PASSWORDS["SECRET"]}"\nreplicas = 3\nshards = {shards}\nnodes = [{members}]\n'
        authority = Authority(directory)
        ca = authority.file.rename(directory / "ca.crt")
        app = authority.issue("app")[0].rename(directory / "app.crt")
        for name, host in hosts.items():
            node = SiteNode(directory / name, name, 6379, {}, host)
            node.url, options = f"redis://{host}", {"node": name, "dir": ".", "bind": host, "sentinel-port": 26379}
            if settings == "manual":
                certificate, key = authority.issue(name, host)
                options |= _tutorial_options() | {"sentinel-password": PASSWORDS["SENTINEL_PASSWORD"]}
                options |= {"tls-ca-cert-file": str(ca), "tls-cert-file": str(certificate), "tls-key-file": str(key)}
                files = f"ssl_ca_certs={ca}&ssl_certfile={app}&ssl_keyfile={app.with_suffix('.key')}"
                node.url = f"rediss://admin:{PASSWORDS['PASSWORD']}@{host}?{files}"
            node.directory.mkdir()
            lines = [f"{option} = {json.dumps(value)}\n" for option, value in options.items()]
            (node.directory / "respkv.toml").write_text("".join(lines) + cluster)
            self.nodes.append(node)

    def wait_preferred_leaders(self, timeout_s: float = START_S) -> None:
        """The leader of a single shard moves to the Sentinel master, which can be any node."""
        if self.shard_count > 1:
            return super().wait_preferred_leaders(timeout_s)

        def master_leads() -> bool:
            masters = {node.info()["sentinel_master"] for node in self.nodes}
            return masters == set(self.leaders().values()) and self._has_leaders()

        return wait_until(master_leads, "the Sentinel master leads", timeout_s)

    def add_shard(self) -> None:
        command = [sys.executable, "-m", "respkv", "shard", "add", "--yes", "--url", self.nodes[0].url]
        done = subprocess.run(command, cwd=ROOT, env=environment({}), capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        self.refresh_shards()


@contextmanager
def running_site(directory: Path, settings: str, shards: int, **options: str) -> Iterator[Site]:
    """`options` are further settings of the nodes, as for `running_cluster`."""
    site = Site(directory, settings, shards)
    try:
        for node in site.nodes:
            node.options |= options
        site.start()
        site.wait_preferred_leaders()
        yield site
    finally:
        site.kill_all()
