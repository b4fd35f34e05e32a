"""Tests what the Helm chart renders and refuses, without a cluster. test_helm.py has the checks that need one."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from respkv.cli.commands import app
from respkv.config import load
from respkv.constants.version import __version__
from respkv.fileio.disk import Disk
from respkv.node.identity.manifest import Manifest
from respkv.node.identity.manifest import write as write_manifest
from tests.support.chart import CHART, HELM, IMAGE, OPTION_NAMES, Refused, helm, manifests, option_names, render, stamp
from tests.support.cluster import START_S
from tests.support.deployment import BACKUP_MANIFEST, MANIFEST, TOOLS, manifest
from tests.support.machines import require

Values = dict[str, Any]
Objects = dict[tuple[str, str], Any]

REGENERATE = "run `python -m tests.support.chart`"
TLS: Values = {"tls": {"enabled": True}}
EVERYTHING: Values = TLS | {
    "image": {"repository": "registry.example:5000/respkv", "tag": "20270102"},
    "imagePullSecrets": [{"name": "registry"}],
    "nodes": 6,
    "founders": 5,
    "shards": 4,
    "storage": {"size": 20_000_000_000, "className": "fast"},
    "sentinel": {"enabled": True},
    "backup": {"enabled": True, "destination": "/backup/a", "existingClaim": "archive", "serviceAccountName": "s3"},
    "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "options": {"timeout": 60},
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "podAntiAffinity": "preferred",
    "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": {}}]},
    "nodeSelector": {"pool": "data"},
    "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "high",
    "podLabels": {"team": "shop"},
    "podAnnotations": {"owner": "shop"},
}


@pytest.fixture(scope="module")
def tools() -> None:
    require(str(HELM), str(TOOLS / "kubernetes-validate"))


def pod(objects: Objects, name: str = "respkv", kind: str = "StatefulSet") -> Any:
    return objects[kind, name]["spec"]["template"]["spec"]


def variables(spec: Any) -> dict[str, str]:
    return {each["name"]: each.get("value", "") for each in spec["containers"][0]["env"]}


def memory_limit(quantity: str | int | None) -> Values:
    return {"resources": {"limits": {"memory": quantity}}}


def render_notes(directory: Path, values: Values) -> str:
    # `helm template` omits the notes, and Helm 3 contacts a cluster even for a dry run.
    chart = shutil.copytree(CHART, directory / "chart")
    (chart / "templates/notes.yaml").write_text('notes: {{ include "respkv/templates/NOTES.txt" . | quote }}')
    return helm("template", "shop", chart, "--namespace=live", "--show-only=templates/notes.yaml", values=values)


def test_the_generated_files_are_current() -> None:
    assert OPTION_NAMES.read_text() == option_names(), REGENERATE
    for file in (MANIFEST, BACKUP_MANIFEST):
        *lines, last = file.read_text().splitlines(keepends=True)
        assert last == stamp("".join(lines)), f"edit only the chart, and {REGENERATE}"


def test_the_chart_has_the_version_of_the_package() -> None:
    assert f'\nversion: {__version__}\nappVersion: "{__version__}"\n' in (CHART / "Chart.yaml").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("tools")
class TestRendering:
    def test_the_manifests_equal_the_output_of_the_chart(self) -> None:
        for file, text in manifests().items():
            assert file.read_text() == text, REGENERATE

    def test_the_manifests_keep_the_released_names_and_immutable_fields(self) -> None:
        objects = manifest() | manifest(BACKUP_MANIFEST)
        for kind, name in (("StatefulSet", "respkv"), ("Deployment", "respkv-backup")):
            assert objects[kind, name]["spec"]["selector"] == {"matchLabels": {"app.kubernetes.io/name": name}}
        spec = objects["StatefulSet", "respkv"]["spec"]
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}}}
        defaults = {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}  # Argo CD reports their absence as drift
        assert spec["volumeClaimTemplates"] == [defaults | {"metadata": {"name": "data"}, "spec": claim}]
        assert spec["serviceName"] == "respkv-peers"
        assert ("Secret", "respkv") not in objects
        for name in ("respkv-node-ids", "respkv-maintenance"):
            assert objects["ConfigMap", name]["data"] == {}  # without the field, `kubectl apply` deletes the entries

    @pytest.mark.campaign
    def test_all_features_pass_the_linter_and_the_kubernetes_schemas(self, tmp_path: Path) -> None:
        helm("lint", "--strict", CHART, values={"image": {}})
        helm("lint", "--strict", CHART, values=EVERYTHING)
        file = tmp_path / "all.yaml"
        file.write_text(helm("template", CHART, values=EVERYTHING | {"serviceMonitor": {"enabled": False}}))
        subprocess.run([TOOLS / "kubernetes-validate", "--strict", file], check=True, timeout=START_S)

    def test_nodes_and_archiver_share_the_image_scheduling_and_certificate(self) -> None:
        objects = render(EVERYTHING, namespace="shop")
        node, archiver = pod(objects), pod(objects, "respkv-backup", "Deployment")
        for spec in (node, archiver):
            [container] = spec["containers"]
            assert container["image"] == "registry.example:5000/respkv:20270102"
            for key in ("imagePullSecrets", "nodeSelector", "tolerations", "priorityClassName"):
                assert spec[key] == EVERYTHING[key]
            assert {"name": "tls", "mountPath": "/etc/respkv/tls", "readOnly": True} in container["volumeMounts"]
            assert {"name": "tls", "secret": {"secretName": "respkv-tls", "defaultMode": 0o440}} in spec["volumes"]
            assert {"name": "tmp", "mountPath": "/tmp"} in container["volumeMounts"]
            assert variables(spec)["RESPKVCLI_SNI"] == "respkv.shop.svc"
        assert variables(node)["RESPKV_JOIN"].split(",") == [f"rediss://respkv-{n}.$(DOMAIN):6379" for n in range(5)]
        assert "--url=rediss://respkv:6379" in archiver["containers"][0]["args"]
        app.parse_args(archiver["containers"][0]["args"], exit_on_error=False)

    @pytest.mark.parametrize(("kind", "field"), [("secret", "secretName"), ("configMap", "name")])
    def test_the_cas_can_come_from_another_object(self, kind: str, field: str) -> None:
        objects = render(EVERYTHING | {"tls": {"enabled": True, "ca": {kind: "bundle", "key": "all.pem"}}})
        for spec in (pod(objects), pod(objects, "respkv-backup", "Deployment")):
            source = {field: "bundle", "items": [{"key": "all.pem", "path": "ca.crt"}]}
            assert {"name": "ca", kind: source} in spec["volumes"]
            assert {"name": "ca", "mountPath": "/etc/respkv/ca", "readOnly": True} in spec["containers"][0][
                "volumeMounts"
            ]
            assert {each for each in variables(spec).values() if each.endswith("ca.crt")} == {"/etc/respkv/ca/ca.crt"}

    def test_an_integer_from_the_command_line_is_text(self) -> None:
        text = helm("template", CHART, "--set=image.tag=0,options.unixsocketperm=770")
        assert ("image: respkv:0\n" in text, 'value: "770"' in text) == (True, True)

    @pytest.mark.parametrize(
        ("entry", "stored", "expected"),
        [("", "respkv-1b", "respkv-1b"), ("", "n7", "n7"), ("", "respkv-10", "respkv-1"), ("", "", "respkv-1"),
         ("respkv-1c", "respkv-1b", "respkv-1c")],
    )  # fmt: skip
    def test_a_pod_takes_its_id_from_the_config_map_or_its_volume(
        self, tmp_path: Path, entry: str, stored: str, expected: str
    ) -> None:
        for name in ("node-ids", "journal"):
            (tmp_path / name).mkdir()
        if entry:
            (tmp_path / "node-ids/respkv-1").write_text(entry)
        if stored:
            write_manifest(tmp_path, Manifest(node=stored, members=("a", stored), placement=(), directory="d"), Disk())
        script = re.sub(r"/data|/etc/respkv", str(tmp_path), pod(manifest())["containers"][0]["command"][2])
        script = script.replace("/opt/respkv/bin/respkv server", "printenv RESPKV_NODE")
        variables = {"POD_NAME": "respkv-1", "PATH": os.defpath}
        assert subprocess.check_output(["sh", "-c", script], env=variables, text=True) == f"{expected}\n"

    def test_releases_share_no_object_selector_or_series(self) -> None:
        releases = [render(EVERYTHING, release) for release in ("respkv", "respkv-backup")]
        assert not releases[0].keys() & releases[1].keys()
        for name, objects in zip(("respkv", "respkv-backup-respkv"), releases, strict=True):
            labels = re.findall(r'"app.kubernetes.io/name": "(.*?)"', json.dumps(list(objects.values())))
            assert set(labels) == {name, f"{name}-backup"}
            [endpoint] = objects["ServiceMonitor", name]["spec"]["endpoints"]
            ports = [port["name"] for key in objects if key[0] == "Service" for port in objects[key]["spec"]["ports"]]
            assert ports.count(endpoint["port"]) == 1
            targets = {each["targetLabel"]: each.get("replacement") for each in endpoint["relabelings"]}
            assert targets == {"job": "respkv", "service": name, "instance": None, "node": None}

    def test_a_parent_chart_can_use_it_several_times(self, tmp_path: Path) -> None:
        shutil.copytree(CHART, tmp_path / "charts/respkv")
        dependencies = [
            {"name": "respkv", "version": __version__, "alias": alias, "condition": f"{alias}.enabled"}
            for alias in ("cache", "job_Queue", "unused")
        ]
        parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
        (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
        cache = IMAGE | {"enabled": True, "options": {"timeout": 1}, "fixedUser": False}
        values = {"global": {"a": 1}, "cache": cache, "job_Queue": IMAGE, "unused": {"enabled": False}}
        (tmp_path / "values.yaml").write_text(json.dumps(values))
        objects = render(release="shop", chart=tmp_path)
        assert {name for kind, name in objects if kind == "StatefulSet"} == {"shop-cache", "shop-job-queue"}
        assert "runAsUser" not in pod(objects, "shop-cache")["securityContext"]
        with pytest.raises(Refused, match="replicas"):
            render({"cache": {"replicas": 3}}, chart=tmp_path)

    def test_only_the_generated_secret_varies_and_argo_cd_skips_it(self) -> None:
        first, second = render(), render()
        assert [key for key in first if first[key] != second[key]] == [("Secret", "respkv")]
        assert first["Secret", "respkv"]["metadata"]["annotations"]["argocd.argoproj.io/hook"] == "Skip"

    @pytest.mark.parametrize("founders", [1, 3, 5])
    def test_each_founder_gets_a_replica(self, founders: int) -> None:
        given = variables(pod(render({"founders": founders, "nodes": founders})))
        environ = {name: text.replace("$(DOMAIN)", "svc") for name, text in given.items() if "_CLUSTER_" in name}
        environ |= {"RESPKV_NODE": "respkv-0", "RESPKV_CLUSTER_SECRET": "5f" * 32, "RESPKV_CLUSTER_SECRET_FILE": ""}
        assert load(environ=environ).cluster.replicas == founders

    def test_a_sole_founder_does_not_join_itself(self) -> None:
        assert "RESPKV_JOIN" not in variables(pod(render({"founders": 1, "nodes": 1})))

    @pytest.mark.parametrize(("strategy", "wait"), [("RollingUpdate", "status"), ("OnDelete", "readyReplicas}'=3")])
    def test_the_notes_wait_for_the_nodes_of_their_release(self, tmp_path: Path, strategy: str, wait: str) -> None:
        notes = render_notes(tmp_path, {"updateStrategy": strategy})
        assert f"{wait} statefulset/shop-respkv" in notes
        assert notes.count("kubectl ") == notes.count("kubectl -n live ")

    @pytest.mark.parametrize(("enabled", "disabled"), [("tls", "backup"), ("backup", "tls")])
    def test_the_notes_warn_of_values_without_effect(self, tmp_path: Path, enabled: str, disabled: str) -> None:
        values: Values = {"tls": {"existingSecret": "own"}, "backup": {"destination": "s3://bucket/prefix"}}
        values[enabled]["enabled"] = True
        assert re.findall(r"no effect without (\w+)", render_notes(tmp_path, values)) == [disabled]

    @pytest.mark.sample(3)
    @pytest.mark.parametrize(
        ("limit", "limit_bytes"),
        [
            *((f"200000000{unit}", 2 * 10 ** (8 + 3 * n)) for n, unit in enumerate(["", "k", "M"])),
            *((f"0.5{unit}", 1000**n // 2) for n, unit in enumerate("GTPE", 3)),
            *((f"1.5{unit}i", 1024**n * 3 // 2) for n, unit in enumerate("GTP", 3)),
            ("1048576Ki", 2**30),
            ("512Mi", 2**29),
            ("2000000000000m", 2 * 10**9),
            ("2E9", 2 * 10**9),
            (2**33, 2**33),
        ],
    )
    def test_maxmemory_follows_the_memory_limit(self, limit: str | int, limit_bytes: int) -> None:
        assert variables(pod(render(memory_limit(limit))))["RESPKV_MAXMEMORY"] == str(limit_bytes * 40 // 100)

    @pytest.mark.parametrize("values", [memory_limit(None), {"options": {"engine": "rocksdb"}}])
    def test_maxmemory_is_unset_without_a_limit_or_with_rocksdb(self, values: Values) -> None:
        assert "RESPKV_MAXMEMORY" not in variables(pod(render(values)))

    def test_the_limit_of_a_cache_follows_the_volume(self) -> None:
        assert variables(pod(render({"storage": {"size": "8Gi"}})))["RESPKV_AUTO_MAX_DATA_BYTES"] == str(2 << 30)

    def test_a_node_reads_options_of_every_type(self) -> None:
        users = ["a on >pa$$word", "b on >$(DOMAIN)"]
        options = {"maxmemory": 10**10, "appendfsync": False, "merge-dead-ratio": 0.25, "user": users, "timeout": None}
        found = variables(pod(render({"maxmemoryPercent": 0, "options": options})))
        names = ("RESPKV_MAXMEMORY", "RESPKV_APPENDFSYNC", "RESPKV_MERGE_DEAD_RATIO")
        config = load(environ={name: found[name] for name in names})
        assert (config.maxmemory_bytes, config.appendfsync, config.merge_dead_ratio) == (10**10, "no", 0.25)
        assert found["RESPKV_USER"] == "a on >pa$$$$word\nb on >$$(DOMAIN)"
        assert "RESPKV_TIMEOUT" not in found

    @pytest.mark.sample(4)
    @pytest.mark.parametrize(
        ("values", "message"),
        [
            ({"replicaCount": 3}, "replicaCount"),
            ({"tls": {"enable": True}}, "enable"),
            ({"tls": {"enabled": "false"}}, "boolean"),
            ({"image": {"repository": "respkv:1"}}, "repository"),
            ({"image": {}}, "Set image.repository.*with -f"),
            ({"image": {"tag": 0.7}}, "tag"),
            ({"image": {"repository": "respkv", "tag": 0o123}}, "Put it in quotes"),
            ({"options": {"unixsocketperm": 0o770}}, "unixsocketperm is text"),
            ({"options": {"sentinel-master-name": True}}, "Put it in quotes"),
            ({"tls": {"ca": {"secret": "a", "configMap": "b"}}}, "from one object"),
            ({"shards": 101}, "shards"),
            ({"updateStrategy": "Recreate"}, "updateStrategy"),
            ({"terminationGracePeriodSeconds": 10}, "terminationGracePeriodSeconds"),
            ({"founders": 2}, "founders"),
            ({"storage": {"size": "10GB"}}, "size"),
            ({"storage": {"size": 10}}, "such as 10Gi"),
            ({"resources": {"requests": {"memory": "4Gi"}}}, "Raise resources.limits.memory"),
            (memory_limit("2gb"), "memory"),
            (memory_limit("512m"), "such as 2Gi"),
            ({"nodes": 2}, "below the 3 founders"),
            ({"founders": 1}, "Set nodes=1"),
            ({"fullnameOverride": "a" * 53}, "at most 52"),
            ({"fullnameOverride": "a.b"}, "set fullnameOverride"),
            ({"backup": {"enabled": True}}, "Set backup.destination"),
            ({"backup": {"enabled": True, "destination": "/backup/a"}}, "Set backup.existingClaim"),
            ({"podLabels": {"app.kubernetes.io/name": "a"}}, "Remove that label"),
            ({"options": {"max-memory-policy": "allkeys-lru"}}, "no option max-memory-policy"),
            ({"extraEnv": [{"name": "RESPKV_REQUIREPASS_FILE", "value": "a"}]}, "Use auth.existingSecret"),
            ({"extraEnv": [{"name": "RESPKV_ENGINE", "value": "rocksdb"}]}, "Set it under options"),
            ({"extraEnv": [{"name": "DOMAIN", "value": "a"}]}, "Remove it from extraEnv"),
        ],
    )
    def test_a_wrong_value_is_refused(self, values: Values, message: str) -> None:
        with pytest.raises(Refused, match=message):
            render(values)

    @pytest.mark.campaign
    def test_no_option_overrides_a_variable_of_the_chart(self) -> None:
        for name in variables(pod(render(EVERYTHING | {"options": {}}))):
            if name.startswith("RESPKV_"):
                with pytest.raises(Refused, match="The chart controls"):
                    render({"options": {name.removeprefix("RESPKV_").lower().replace("_", "-"): "1"}})
