"""Installs and upgrades the chart on a real API server and StatefulSet controller. No container runs."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.config import Config
from tests.released.version import CURRENT, LATEST
from tests.support.chart import CHART, IMAGE
from tests.support.cluster import wait_until
from tests.support.control_plane import ControlPlane, Namespace, ToolError, running_control_plane

pytestmark = pytest.mark.campaign

PODS = ["respkv-0", "respkv-1", "respkv-2"]
BACKUP = ("backup.enabled=true", "backup.destination=s3://bucket/prefix")
CREDENTIALS = {"password": "chosen", "cluster-secret": "c" * 64}
KEY_PAIR = {"tls.crt": "certificate", "tls.key": "key"}


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with running_control_plane(tmp_path_factory.mktemp("control-plane")) as running:
        yield running


@pytest.fixture
def namespace(control_plane: ControlPlane) -> Namespace:
    return control_plane.create_namespace()


def deploy(namespace: Namespace, *values: str, release: str = "respkv", chart: Path = CHART) -> None:
    """Installs or upgrades a release. Values that are not given return to their defaults."""
    values = ("image.repository=respkv", *values)
    namespace.helm("upgrade", "--install", "--reset-values", release, chart, *(f"--set={value}" for value in values))


def refused(namespace: Namespace, *values: str, saying: str, chart: Path = CHART) -> str:
    """Asserts that `deploy` fails and changes nothing, not even the release's history. Returns the message."""

    def versions() -> dict[str, Any]:
        found = json.loads(namespace.kubectl("get", "statefulsets,pdb,services,configmaps,secrets", "--output=json"))
        # A generation, unlike a resource version, ignores the status that controllers write.
        metadata = [each["metadata"] for each in found["items"]]
        return {each["uid"]: each.get("generation", each["resourceVersion"]) for each in metadata}

    before = versions()
    with pytest.raises(ToolError, match=saying) as error:
        deploy(namespace, *values, chart=chart)
    assert versions() == before
    return str(error.value)


def run_remedy(namespace: Namespace, message: str) -> None:
    """Runs the `kubectl` command that a message suggests."""
    (command,) = re.findall(r"`(kubectl [^`]+)`", message)
    namespace.control_plane.run(*shlex.split(command))


def uids(objects: dict[str, Any]) -> dict[str, str]:
    return {name: each["metadata"]["uid"] for name, each in objects.items()}


def create_secret(namespace: Namespace, name: str, data: dict[str, str]) -> None:
    namespace.create({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data})


def credentials(namespace: Namespace, name: str = "respkv") -> dict[str, str]:
    return {key: b64decode(value).decode() for key, value in namespace.get("secrets")[name]["data"].items()}


def images(pods: dict[str, Any]) -> list[str]:
    return [pod["spec"]["containers"][0]["image"] for pod in pods.values()]


def create_archiver_pod(namespace: Namespace) -> None:
    """Stands in for the Deployment controller."""
    pod = namespace.get("deployments")["respkv-backup"]["spec"]["template"]
    pod["metadata"]["name"] = "archiver"
    namespace.create({"apiVersion": "v1", "kind": "Pod", **pod})


# -- installation


def test_an_image_suffices_for_three_restricted_pods_with_claims(namespace: Namespace) -> None:
    namespace.helm("install", "respkv", CHART, "--set=image.repository=example.test/respkv,image.tag=1")
    assert images(namespace.wait_pods(3)) == ["example.test/respkv:1"] * 3
    assert list(namespace.get("pvc")) == [f"data-{pod}" for pod in PODS]
    assert credentials(namespace).keys() == CREDENTIALS.keys()
    with pytest.raises(ToolError, match='violates PodSecurity "restricted'):
        namespace.kubectl("run", "unrestricted", "--image=respkv")


def test_two_releases_select_only_their_own_pods(namespace: Namespace) -> None:
    longest = "x" * 45
    deploy(namespace, *BACKUP, "tls.enabled=true", "sentinel.enabled=true")
    deploy(namespace, release=longest)
    namespace.wait_pods(6)
    create_archiver_pod(namespace)
    for kind, count in {"services": 4, "pdb": 2, "statefulsets": 2}.items():
        objects = namespace.get(kind)
        assert len(objects) == count
        for name, each in objects.items():
            selector = each["spec"]["selector"]
            selected = namespace.get("pods", selector.get("matchLabels", selector))
            assert list(selected) == [f"{name.removesuffix('-peers')}-{number}" for number in range(3)]
    assert credentials(namespace) != credentials(namespace, f"{longest}-respkv")
    namespace.helm("uninstall", longest)
    assert list(namespace.wait_pods(4)) == ["archiver", *PODS]


def test_a_parent_chart_includes_the_chart_under_two_aliases(namespace: Namespace, tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/respkv")
    dependencies = [
        {"name": "respkv", "version": "*", "alias": alias, "condition": f"{alias}.enabled"}
        for alias in ("cache", "jobQueue")
    ]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    (tmp_path / "values.yaml").write_text(json.dumps({"cache": IMAGE, "jobQueue": IMAGE}))
    deploy(namespace, "global.team=shop", "jobQueue.enabled=false", chart=tmp_path)
    pods, generated = uids(namespace.wait_pods(3)), credentials(namespace, "respkv-cache")

    deploy(namespace, "jobQueue.enabled=true", "jobQueue.nodes=4", chart=tmp_path)
    assert uids(namespace.wait_pods(7)).items() > pods.items()
    assert generated == credentials(namespace, "respkv-cache") != credentials(namespace, "respkv-jobqueue")
    refused(namespace, chart=tmp_path, saying="node remove respkv-jobqueue-3")
    renamed = ("jobQueue.nodes=4", "cache.fullnameOverride=other")
    refused(namespace, *renamed, chart=tmp_path, saying="fullnameOverride=respkv-cache")


def test_the_service_monitor_selects_one_metrics_port(namespace: Namespace) -> None:
    refused(namespace, "serviceMonitor.enabled=true", saying="ServiceMonitor")
    name = "servicemonitors.monitoring.coreos.com"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": name},
        "spec": {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": "ServiceMonitor", "plural": "servicemonitors"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }
    namespace.create(definition)
    wait_until(lambda: name in namespace.kubectl("api-resources", "--output=name"), "the kind is served")
    deploy(namespace, "serviceMonitor.enabled=true", "serviceMonitor.labels.release=prometheus")
    monitor = namespace.get(name, {"release": "prometheus"})["respkv"]["spec"]
    (endpoint,) = monitor["endpoints"]
    services = namespace.get("services", monitor["selector"]["matchLabels"]).values()
    ports = [port for service in services for port in service["spec"]["ports"]]
    assert [port["port"] for port in ports if port["name"] == endpoint["port"]] == [9121]


def test_the_example_manifests_apply_over_the_released_ones(namespace: Namespace, tmp_path: Path) -> None:
    examples, released = ("kubernetes", "kubernetes-backup"), LATEST.program(tmp_path).root / "conf"
    create_secret(namespace, "respkv", CREDENTIALS)
    namespace.kubectl("apply", *(f"--filename={released / example}.yaml" for example in examples))
    pods, claims = uids(namespace.wait_pods(3)), uids(namespace.get("pvc"))
    namespace.patch("configmap", "respkv-node-ids", {"data": {"respkv-0": "respkv-0b"}})

    for example in examples:
        output = namespace.kubectl("apply", "--filename=-", stdin=CURRENT.python("-m", "respkv", "example", example))
        assert "created" not in output
    updated = uids(namespace.wait_pods(3))
    assert [name for name in pods if updated[name] != pods[name]] == ["respkv-2"]
    for service in namespace.get("services").values():
        assert uids(namespace.get("pods", service["spec"]["selector"])) == updated
    assert credentials(namespace) == CREDENTIALS
    assert namespace.get("configmaps")["respkv-node-ids"]["data"] == {"respkv-0": "respkv-0b"}
    namespace.kubectl("delete", "pod", "respkv-0")
    namespace.wait_pods(3)
    assert uids(namespace.get("pvc")) == claims


# -- what survives


@pytest.mark.parametrize("rotated", [False, True], ids=["generated", "rotated"])
def test_secrets_survive_upgrade_rollback_and_reinstallation(namespace: Namespace, rotated: bool) -> None:
    deploy(namespace)
    if rotated:
        namespace.patch("secret", "respkv", {"stringData": CREDENTIALS})
    expected = credentials(namespace)
    deploy(namespace, "image.tag=new")
    assert credentials(namespace) == expected
    namespace.helm("rollback", "respkv", "1")
    assert credentials(namespace) == expected
    namespace.helm("uninstall", "respkv")
    deploy(namespace)
    assert credentials(namespace) == expected


def test_patched_config_maps_survive(namespace: Namespace) -> None:
    patches = {"respkv-node-ids": {"respkv-0": "respkv-0b"}, "respkv-maintenance": {"paused": "yes"}}
    deploy(namespace)
    namespace.wait_pods(3)
    claims = uids(namespace.get("pvc"))
    for name, data in patches.items():
        namespace.patch("configmap", name, {"data": data})
    deploy(namespace, "image.tag=new")
    namespace.helm("rollback", "respkv", "1")
    assert {name: each.get("data") for name, each in namespace.get("configmaps").items()} == patches

    namespace.helm("uninstall", "respkv")
    namespace.wait_pods(0)
    deploy(namespace)
    namespace.wait_pods(3)
    assert uids(namespace.get("pvc")) == claims
    assert namespace.get("configmaps")["respkv-node-ids"]["data"] == patches["respkv-node-ids"]


# -- restarts


def test_with_on_delete_a_pod_gets_the_new_revision_only_when_it_is_deleted(namespace: Namespace) -> None:
    deploy(namespace, "image.tag=old")
    pods = uids(namespace.wait_pods(3))
    namespace.set_ready(*PODS)
    deploy(namespace, "image.tag=new", "updateStrategy=OnDelete")
    assert uids(namespace.wait_pods(3)) == pods
    namespace.kubectl("delete", "pod", "respkv-1")
    assert images(namespace.wait_pods(3)) == ["respkv:old", "respkv:new", "respkv:old"]


def test_a_rolling_update_deletes_a_ready_pod_while_another_is_not_ready(namespace: Namespace) -> None:
    """This is why the preStop hook waits."""
    deploy(namespace, "image.tag=old")
    namespace.wait_pods(3)
    namespace.set_ready("respkv-1", "respkv-2")
    deploy(namespace, "image.tag=new")
    assert images(namespace.wait_pods(3)) == ["respkv:old", "respkv:old", "respkv:new"]


def test_pods_without_the_hook_are_replaced_only_while_those_below_are_ready(
    namespace: Namespace, tmp_path: Path
) -> None:
    deploy(namespace, "image.tag=old", chart=LATEST.program(tmp_path).root / "conf/chart")
    namespace.wait_pods(3)
    namespace.set_ready("respkv-0", "respkv-2")
    refused(namespace, saying="respkv-1 is not ready, and respkv-2 comes from an earlier chart")
    namespace.set_ready("respkv-1")
    namespace.helm("upgrade", "respkv", CHART, "--reuse-values", "--set=image.tag=bad")
    assert images(namespace.wait_pods(3)) == ["respkv:old", "respkv:old", "respkv:bad"]
    deploy(namespace, "image.tag=new")
    assert images(namespace.wait_pods(3)) == ["respkv:old", "respkv:old", "respkv:new"]


def test_the_hook_does_not_count_in_an_image_that_lacks_its_command(namespace: Namespace) -> None:
    deploy(namespace, "image.tag=0.10.0")
    namespace.wait_pods(3)
    namespace.set_ready("respkv-1", "respkv-2")
    refused(namespace, saying="respkv-0 is not ready, and respkv-1 comes from an earlier chart or image")


def test_the_disruption_budget_refuses_to_evict_a_second_pod(namespace: Namespace) -> None:
    deploy(namespace)
    namespace.wait_pods(3)
    namespace.set_ready(*PODS)
    namespace.kubectl("wait", "pdb/respkv", "--for=jsonpath={.status.disruptionsAllowed}=1")
    namespace.evict("respkv-0")
    namespace.wait_pods(3)
    with pytest.raises(ToolError, match="disruption budget"):
        namespace.evict("respkv-1")
    namespace.set_ready("respkv-0", ready=False)
    namespace.evict("respkv-0")  # a pod that cannot serve does not block a drain


# -- changes that the chart compares with the installed cluster


def test_scaling_down_requires_the_removal_of_one_node_at_a_time(namespace: Namespace) -> None:
    deploy(namespace)
    pods = uids(namespace.wait_pods(3))
    deploy(namespace, "nodes=5")
    namespace.wait_pods(5)
    namespace.set_ready("respkv-4")
    remedy = "node remove respkv-4`.* nodes=4 and removedNode=respkv-4"
    refused(namespace, saying=f"one at a time.*{remedy}")
    refused(namespace, "nodes=4", saying=f"majority.*{remedy}")
    refused(namespace, "nodes=4", "removedNode=respkv-4", saying=f"still ready.*{remedy}")
    namespace.set_ready("respkv-4", ready=False)  # a removed node exits
    deploy(namespace, "nodes=4", "removedNode=respkv-4")
    namespace.wait_pods(4)

    refused(namespace, "nodes=5", "removedNode=respkv-4", saying="data-respkv-4.*new id")
    namespace.kubectl("delete", "pvc", "data-respkv-4")
    namespace.patch("configmap", "respkv-node-ids", {"data": {"respkv-4": "respkv-4b"}})
    deploy(namespace, "nodes=5", "removedNode=respkv-4")
    assert uids(namespace.wait_pods(5)).items() > pods.items()
    refused(namespace, "nodes=4", "removedNode=respkv-4", saying="removedNode=respkv-4b")


def test_an_upgrade_does_not_undo_kubectl_scale(namespace: Namespace) -> None:
    deploy(namespace)
    namespace.kubectl("scale", "statefulset/respkv", "--replicas=4")
    pods = uids(namespace.wait_pods(4))
    refused(namespace, saying="set nodes=4")
    deploy(namespace, "nodes=4")
    assert uids(namespace.wait_pods(4)) == pods
    # Helm 4 uses server-side apply, under which kubectl now owns the field too.
    with pytest.raises(ToolError, match=r"conflict.*\.spec\.replicas"):
        deploy(namespace, "nodes=5")
    namespace.helm("upgrade", "respkv", CHART, "--reuse-values", "--set=nodes=5", "--force-conflicts")
    namespace.wait_pods(5)


def test_founders_and_shards_are_fixed_while_volumes_exist(namespace: Namespace) -> None:
    deploy(namespace, "shards=2")
    namespace.wait_pods(3)
    namespace.patch("configmap", "respkv-node-ids", {"data": {"respkv-0": "respkv-0b"}})
    refused(namespace, saying="Set shards=2")
    refused(namespace, "shards=2", "founders=5", "nodes=5", saying="Set founders=3")
    deploy(namespace, "shards=2", "founders=3", "nodes=5")
    namespace.wait_pods(5)

    namespace.helm("uninstall", "respkv")
    namespace.wait_pods(0)
    refused(namespace, "nodes=5", saying="Set shards=2")
    refused(namespace, "shards=2", saying="Set nodes=5.*delete the claims data-respkv-0 to data-respkv-4")
    namespace.kubectl("delete", "pvc", "--all")
    run_remedy(namespace, refused(namespace, saying="node ids of an earlier cluster"))
    deploy(namespace, "founders=1", "nodes=1")
    namespace.wait_pods(1)


def test_the_name_is_fixed(namespace: Namespace) -> None:
    deploy(namespace)
    namespace.helm("uninstall", "respkv")  # what it keeps must not count as the release's name
    deploy(namespace, "fullnameOverride=cache")
    refused(namespace, saying=r"Set fullnameOverride=cache\.")
    namespace.kubectl("delete", "statefulset", "cache")
    refused(namespace, saying=r"Set fullnameOverride=cache\.")
    deploy(namespace, "fullnameOverride=cache")


def test_storage_changes_through_a_new_stateful_set_that_keeps_the_pods(namespace: Namespace) -> None:
    deploy(namespace)
    pods = uids(namespace.wait_pods(3))
    refused(namespace, "storage.className=fast", saying='storage.size=10Gi and storage.className="".*Pending')
    deploy(namespace, "storage.size=10240Mi", "storage.className=")
    run_remedy(namespace, refused(namespace, "storage.size=20Gi", saying="storage is immutable"))
    # The pods still run, so the other checks still apply.
    refused(namespace, "storage.size=20Gi", "tls.enabled=true", saying="tls.enabled cannot change")
    refused(namespace, "storage.size=20Gi", "auth.existingSecret=own", saying="lacks the password")
    deploy(namespace, "storage.size=20Gi", "nodes=4")
    assert uids(namespace.wait_pods(4)).items() > pods.items()
    assert namespace.get("pvc")["data-respkv-3"]["spec"]["resources"]["requests"] == {"storage": "20Gi"}


def test_tls_is_switched_only_while_all_nodes_are_stopped(namespace: Namespace) -> None:
    deploy(namespace)
    namespace.wait_pods(3)
    claims = uids(namespace.get("pvc"))
    run_remedy(namespace, refused(namespace, "tls.enabled=true", saying="tls.enabled cannot change"))
    assert not namespace.get("pods")
    deploy(namespace, "tls.enabled=true")
    namespace.wait_pods(3)
    assert uids(namespace.get("pvc")) == claims
    refused(namespace, saying="tls.enabled cannot change")


def test_the_election_timeout_changes_only_while_all_nodes_are_stopped(namespace: Namespace) -> None:
    default, longer = (f"options.election-timeout-ms={value}" for value in (Config().election_timeout_ms, 2000))
    deploy(namespace)
    namespace.wait_pods(3)
    message = refused(namespace, longer, saying=default)
    deploy(namespace, default)
    run_remedy(namespace, message)
    deploy(namespace, longer)
    refused(namespace, saying=longer)


def test_the_engine_changes_only_while_new_pods_are_paused(namespace: Namespace) -> None:
    deploy(namespace)
    refused(namespace, "options.engine=rocksdb", saying="options.engine=bitcask.*convert /data --to rocksdb")
    namespace.patch("configmap", "respkv-maintenance", {"data": {"paused": "yes"}})
    deploy(namespace, "options.engine=rocksdb")
    namespace.patch("configmap", "respkv-maintenance", {"data": {"paused": None}})
    refused(namespace, saying="options.engine=rocksdb")
    deploy(namespace, "options.engine=rocksdb")


def test_a_tls_secret_needs_the_ca_of_the_running_nodes(namespace: Namespace) -> None:
    create_secret(namespace, "respkv-tls", KEY_PAIR)
    refused(namespace, "tls.enabled=true", saying="lacks ca.crt")
    namespace.patch("secret", "respkv-tls", {"stringData": {"ca.crt": "old"}})
    deploy(namespace, "tls.enabled=true")
    create_secret(namespace, "other", KEY_PAIR | {"ca.crt": "new"})
    refused(namespace, "tls.enabled=true", "tls.existingSecret=other", saying="Give both the same ca.crt")
    for name in ("respkv-tls", "other"):
        namespace.patch("secret", name, {"stringData": {"ca.crt": "old\nnew"}})
    deploy(namespace, "tls.enabled=true", "tls.existingSecret=other")

    separate = ("tls.enabled=true", "tls.existingSecret=other", "tls.ca.configMap=bundle", "tls.ca.key=all.pem")
    namespace.create(
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "bundle"}, "data": {"all.pem": "x"}}
    )
    refused(namespace, *separate, saying="Give both the same ca.crt")
    namespace.patch("configmap", "bundle", {"data": {"all.pem": "old\nnew\n"}})
    deploy(namespace, *separate)


def test_another_secret_needs_the_credentials_of_the_running_nodes(namespace: Namespace) -> None:
    deploy(namespace)
    generated = credentials(namespace)
    create_secret(namespace, "own", {"password": "chosen"})
    refused(namespace, "auth.existingSecret=own", saying="needs the keys password and cluster-secret")
    namespace.patch("secret", "own", {"stringData": CREDENTIALS})
    for key in ("password", "cluster-secret"):
        refused(namespace, "auth.existingSecret=own", saying=f"lacks the {key} of respkv.*Copy it")
        namespace.patch("secret", "own", {"stringData": {key: generated[key]}})
    deploy(namespace, "auth.existingSecret=own")
    assert credentials(namespace) == generated  # pods mount it until they restart


def test_a_deleted_secret_is_not_generated_again_for_running_nodes(namespace: Namespace) -> None:
    deploy(namespace)
    generated = credentials(namespace)
    namespace.kubectl("delete", "secret", "respkv")
    refused(namespace, saying="is missing.*Restore it")
    create_secret(namespace, "respkv", generated)
    deploy(namespace)
    assert credentials(namespace) == generated

    namespace.kubectl("delete", "secret", "respkv")
    run_remedy(namespace, refused(namespace, saying="is missing"))
    deploy(namespace)
    assert credentials(namespace) != generated


def test_a_forgotten_existing_secret_is_not_replaced_by_a_generated_one(namespace: Namespace) -> None:
    create_secret(namespace, "own", CREDENTIALS)
    deploy(namespace, "auth.existingSecret=own")
    refused(namespace, saying="auth.existingSecret=own")
    deploy(namespace, "auth.existingSecret=own")
