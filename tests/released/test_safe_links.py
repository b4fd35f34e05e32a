"""Clusters whose links a new cluster could not have are upgraded node by node, and then made safe."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness.directories import keys, lose_everything, write
from tests.released.version import CURRENT, RELEASES, Program, restart, restart_all
from tests.support.certificates import Authority
from tests.support.cluster import TLS_PORT_OFFSET, running_cluster, wait_until


def test_a_tls_port_does_not_cut_a_node_off_from_plaintext_peers(released: Program, tmp_path: Path) -> None:
    options = Authority(tmp_path).node_options()
    with running_cluster(tmp_path / "data", shards=1, start=False, TLS_CLUSTER="no", **options) as nodes:
        for node in nodes.nodes:
            node.options["TLS_PORT"] = str(node.port + TLS_PORT_OFFSET)
            released.run(node)
        nodes.start()
        first = nodes.nodes[0]
        write(first, "key")
        assert first.stop() == 0
        CURRENT.run(first)
        del first.options["TLS_CLUSTER"]
        assert 'tls-cluster = "optional"' in first.startup_error()
        for node in nodes.nodes:
            node.options["TLS_CLUSTER"] = "optional"
            node.stop()
            CURRENT.run(node)
            nodes.start()
            assert keys(node) == {"key"}
        del first.options["TLS_CLUSTER"]
        restart(nodes, first, CURRENT)
        assert first.call("CONFIG", "GET", "tls-cluster")[1] == b"yes"
        wait_until(lambda: first.info()["peers_tls"] == "2", "both links use TLS")


@pytest.mark.campaign
def test_a_node_may_drop_the_option_if_its_peers_use_tls(released: Program, tmp_path: Path) -> None:
    options = Authority(tmp_path).node_options()
    with running_cluster(tmp_path / "data", shards=1, start=False, TLS_CLUSTER="yes", **options) as nodes:
        for node in nodes.nodes:
            released.run(node)
        nodes.start()
        first = nodes.nodes[0]
        del first.options["TLS_CLUSTER"]
        first.options["TLS_PORT"] = str(first.port + TLS_PORT_OFFSET)
        restart(nodes, first, CURRENT)
        write(first, "key")


@pytest.mark.campaign
def test_a_guessable_secret_keeps_its_cluster_running_until_it_is_rotated(released: Program, tmp_path: Path) -> None:
    founder = RELEASES["0.9.0"].program(tmp_path / "founder")  # later releases found no cluster with such a secret
    with running_cluster(tmp_path / "data", shards=1, start=False) as nodes:
        secrets = tmp_path / "secret"
        secrets.write_text("1234")
        for node in nodes.nodes:
            file = node.directory / "respkv.toml"
            file.write_text(file.read_text().replace(f'secret = "{nodes.secret}"', f'secret-file = "{secrets}"'))
            founder.run(node)
        nodes.start()
        first, second, third = nodes.nodes
        write(first, "key")
        restart_all(nodes, released)
        restart(nodes, first, CURRENT)
        assert first.info()["secret_mistakes"] == "cluster.secret/short"

        assert second.stop() == 0
        lose_everything(second)
        CURRENT.run(second)
        nodes.start()
        assert keys(second) == {"key"}

        joining = nodes.add_node("n4", first, CLUSTER_SECRET="1234")
        assert "rotate the secret first" in joining.startup_error()
        for step, lines in enumerate((f"1234\n{nodes.secret}", f"{nodes.secret}\n1234", nodes.secret), 1):
            secrets.write_text(lines)
            for node in (first, second, third):
                wait_until(lambda node=node, step=step: node.log().count("cluster_secret_reloaded") == step)
        assert not first.info()["secret_mistakes"]
        del joining.options["CLUSTER_SECRET"]
        joining.start()
        assert keys(joining) == {"key"}
