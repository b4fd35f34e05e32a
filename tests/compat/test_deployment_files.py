"""Validates the deployment files in conf/, and compares the alert rules with a real node's metrics."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

import pytest
import redis

from respkv.cli import example
from respkv.cli.commands import app
from tests.scenarios.server.archiver import report
from tests.support.certificates import Authority
from tests.support.cluster import ROOT, START_S, free_ports, running_cluster, wait_until
from tests.support.deployment import ALERTS, BACKUP_MANIFEST, MANIFEST, TOOLS, load_yaml, manifest
from tests.support.machines import require
from tests.support.markdown import anchors
from tests.support.runbooks import sections

pytestmark = pytest.mark.campaign

SHARD = {"shard": "0"}
NODE = {"instance": "n1"}
FOLLOWER = {"job": "respkv-standby", "instance": "n4"}
READS_HANG = 'degraded{instance="n1",resource="reads"}'

# Series of a healthy cluster, as `metric{labels}` without the prefix and the nodes' job, and their constant values.
VALID_FROM = 'tls_certificate_start_timestamp_seconds{instance="n1",role="node"}'
VALID_UNTIL = 'tls_certificate_expiry_timestamp_seconds{instance="n1",role="node"}'
EXPIRING = {"CertificateExpiring": {"instance": "n1", "role": "node"}}
HEALTHY = {
    VALID_FROM: -300 * 86400,
    VALID_UNTIL: 65 * 86400,
    'up{instance="n1"}': 1,
    'tls_reload_failed{instance="n1"}': 0,
    'shard_has_majority{instance="n1",shard="0"}': 1,
    'shard_is_leader{instance="n1",shard="0"}': 1,
    'shard_is_leader{instance="n2",shard="0"}': 0,
    'shard_is_learner{instance="n1",shard="0"}': 0,
    'shard_is_corrupt{instance="n1",shard="0"}': 0,
    'shard_lag_entries{instance="n1",shard="0"}': 10,
    'shard_repairs{instance="n1",shard="0"}': 0,
    'shard_prepared_seconds{instance="n1",shard="0"}': 0,
    'shard_voters{instance="n1",shard="0"}': 3,
    'shard_voters_up{instance="n1",shard="0"}': 3,
    'member_up{instance="n1",member="n2"}': 1,
    'replica_mismatch{instance="n1",shard="0"}': 0,
    'replica_compared_timestamp_seconds{instance="n1",shard="0"}': 0,
    'disk_free_bytes{instance="n1"}': 10_000,
    'disk_headroom_bytes{instance="n1"}': 100,
    'memory_used_bytes{instance="n1"}': 800,
    'memory_limit_bytes{instance="n1"}': 1000,
    'maxmemory_used_bytes{instance="n1"}': 440,
    'maxmemory_bytes{instance="n1"}': 500,
    'eviction_enabled{instance="n1"}': 0,
    'degraded{instance="n1",resource="memory"}': 0,
    'degraded{instance="n1",resource="disk"}': 0,
    READS_HANG: 0,
    'queue_delay_seconds{instance="n1"}': 0,
    'dropped_commands_total{instance="n1"}': 0,
    'hung_reads_total{instance="n1"}': 0,
    'shard_rejects_writes{instance="n1",shard="0"}': 0,
    'change_running{instance="n1"}': 0,
    'change_progress_ratio{instance="n1"}': "_",
    'cluster_upgrade_due{instance="n1"}': 0,
    'backup_restorable_age_seconds{instance="n1"}': "_",
    'backup_restorable_timestamp_seconds{instance="n1"}': "_",
    'backup_failing{instance="n1"}': "_",
    'backup_restorable_age_seconds{instance="n2"}': "_",
    'backup_restorable_timestamp_seconds{instance="n2"}': "_",
    'backup_failing{instance="n2"}': "_",
}
FOLLOWER_UP = 'up{job="respkv-standby",instance="n4"}'
STANDBY_LAG = 'standby_lag_seconds{job="respkv-standby",instance="n4"}'
NO_FOLLOWER = dict.fromkeys((FOLLOWER_UP, STANDBY_LAG), "_")


def backup(age_s: int | str, point: int = 1, failing: int = 0, node: str = "n1") -> dict[str, int | str]:
    values = {"restorable_age_seconds": age_s, "restorable_timestamp_seconds": point, "failing": failing}
    return {f'backup_{name}{{instance="{node}"}}': value for name, value in values.items()}


# Situation: (minutes, the series, or metrics of n1, that differ from HEALTHY, the alerts that fire by then). A value is
# a constant, or a series in promtool's notation with one sample per minute.
SITUATIONS: dict[str, tuple[int, dict[str, int | str], dict[str, dict[str, str]]]] = {
    "healthy": (120, {}, {}),
    "majority lost": (3, {"shard_has_majority": 0, "shard_is_leader": 0}, {"NoMajority": SHARD}),
    "no leader": (3, {"shard_is_leader": 0}, {"NoLeader": SHARD}),
    "overload with patient clients": (7, {"queue_delay_seconds": 2}, {"Overloaded": NODE}),
    "overload with clients that leave": (8, {"dropped_commands_total": "0+50x8"}, {"Overloaded": NODE}),
    "brief overload": (6, {"queue_delay_seconds": "0 9 0x5", "dropped_commands_total": "0 50x6"}, {}),
    "election": (1, {"shard_is_leader": "1 0 1"}, {}),
    "outcome overdue": (2, {"shard_prepared_seconds": "0+60x2"}, {"ShardAwaitingOutcome": SHARD}),
    "cross-shard load": (10, {"shard_prepared_seconds": "0.01x10"}, {}),
    "prepared follower": (2, {"shard_prepared_seconds": 90, "shard_is_leader": "1 1 0"}, {}),
    "mismatch": (1, {"replica_mismatch": 1}, {"ReplicasDiffer": SHARD}),
    "under repair": (10, {"shard_is_corrupt": 1}, {}),
    "lost key": (16, {"shard_is_corrupt": 1}, {"ReplicaCorrupt": NODE | SHARD}),
    "disk full": (3, {"disk_free_bytes": 99}, {"DiskFull": NODE}),
    "disk quota": (3, {'degraded{instance="n1",resource="disk"}': 1}, {"DiskFull": NODE}),
    "degraded": (3, {'degraded{instance="n1",resource="memory"}': 1}, {"NodeDegraded": NODE | {"resource": "memory"}}),
    "memory high": (3, {"memory_used_bytes": 860}, {"MemoryHigh": NODE}),
    "memory high in a cache": (3, {"memory_used_bytes": 860, "eviction_enabled": 1}, {"MemoryHigh": NODE}),
    "memory peak": (2, {"memory_used_bytes": "800 950 950"}, {}),
    "near maxmemory": (6, {"maxmemory_used_bytes": 460}, {"NearMaxmemory": NODE}),
    "cache at maxmemory": (20, {"maxmemory_used_bytes": 501, "eviction_enabled": 1}, {}),
    "no maxmemory": (20, {"maxmemory_bytes": 0}, {}),
    "certificate with 15 days left": (3, {VALID_UNTIL: 15 * 86400}, {}),
    "certificate with 13 days left": (3, {VALID_UNTIL: 13 * 86400}, EXPIRING),
    "short-lived certificate due": (42, {VALID_FROM: 0, VALID_UNTIL: 3600}, {}),
    "short-lived certificate overdue": (53, {VALID_FROM: 0, VALID_UNTIL: 3600}, EXPIRING),
    "certificate expired": (3, {VALID_UNTIL: 0}, EXPIRING),
    "certificate rejected": (6, {"tls_reload_failed": 1}, {"CertificateRejected": NODE}),
    "certificate replaced before its key": (6, {"tls_reload_failed": "0 1 0x5"}, {}),
    "reads hang": (3, {READS_HANG: 1}, {"DiskReadsHang": NODE | {"resource": "reads"}}),
    "one read hung": (8, {READS_HANG: "0 1 0x6"}, {"DiskReadsHang": NODE | {"resource": "reads"}}),
    "hang between scrapes": (8, {"hung_reads_total": "0 1x7"}, {"DiskReadsHang": NODE | {"resource": "reads"}}),
    "hang seen twice": (
        8,
        {READS_HANG: "0 1 0x6", "hung_reads_total": "0 0 1x6"},
        {"DiskReadsHang": NODE | {"resource": "reads"}},
    ),
    "reads recovered": (15, {READS_HANG: "0 1 0x13", "hung_reads_total": "0 0 1x13"}, {}),
    "writes rejected": (3, {"shard_rejects_writes": 1}, {"WritesRejected": SHARD}),
    "disk filling": (60, {"disk_free_bytes": "10000-50x60"}, {"DiskFilling": NODE}),
    "no scrape": (3, {"up": 0}, {"Unreachable": {}}),
    "restart": (4, {"member_up": 0}, {}),
    "dead node": (
        20,
        {"member_up": 0, "shard_voters_up": 2, "shard_lag_entries": 5000},
        {"NodeDown": {"member": "n2"}},
    ),
    "lag": (11, {"shard_lag_entries": 5000}, {"ReplicaLagging": SHARD}),
    "learner": (61, {"shard_is_learner": 1}, {"ReplicaNotVoting": NODE | SHARD}),
    "repair": (90, {"shard_repairs": "0x70 1x20"}, {"ReplicaRepaired": NODE | SHARD}),
    "old repair": (90, {"shard_repairs": 1}, {}),
    "slow change": (61, {"change_running": 1, "change_progress_ratio": "0+0.01x61", "shard_is_learner": 1}, {}),
    "stuck change": (31, {"change_running": 1, "change_progress_ratio": "0.1 0.2x31"}, {"ChangeStuck": {}}),
    "backup current": (20, backup(2), {}),
    "archiver restarted": (8, backup("1 61 121 181 1x4"), {}),
    "archiver stopped": (8, backup("1+60x8"), {"BackupStale": {}}),
    "no first base": (8, backup("1+60x8", point=0) | backup(5, point=0, node="n2"), {"BackupStale": {}}),
    "destination full": (20, backup("1+60x20", failing=1), {"BackupStale": {}}),
    "bases fail": (20, backup(2, failing=1), {"BackupFailing": {}}),
    "archiver misses a node": (20, backup("1+60x20", failing=1) | backup(2, node="n2"), {}),
    "new node knows no point": (8, backup("1+60x8") | backup(5, point=0, node="n2"), {"BackupStale": {}}),
    "standby of an idle cluster": (20, {FOLLOWER_UP: 1, STANDBY_LAG: 6}, {}),
    "follower restarted": (8, {FOLLOWER_UP: "1 0 1x6", STANDBY_LAG: "1 stale 90 150 1x4"}, {}),
    "standby behind": (8, {FOLLOWER_UP: 1, STANDBY_LAG: "1+60x8"}, {"StandbyStale": FOLLOWER}),
    "long first copy": (6, {FOLLOWER_UP: 1, STANDBY_LAG: "+Inf " * 6 + "+Inf"}, {"StandbyStale": FOLLOWER}),
    "follower gone": (8, {FOLLOWER_UP: "1 0x7", STANDBY_LAG: "1 stale"}, {"StandbyStale": FOLLOWER}),
    "follower keeps failing": (
        5,
        {FOLLOWER_UP: "0 1 0 1 0 1", STANDBY_LAG: "_ 90 stale 210 stale 330"},
        {"StandbyStale": FOLLOWER},
    ),
    "eight days": (8 * 1440, {"cluster_upgrade_due": 1}, {"UpgradeUnfinished": {}, "ReplicasNotCompared": SHARD}),
    "single node": (3 * 1440, {"shard_voters": 1, "shard_voters_up": 1}, {}),
}


def run_tool(name: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    require(str(TOOLS / name))
    return subprocess.run([TOOLS / name, *arguments], capture_output=True, text=True, timeout=START_S)


@pytest.fixture(scope="module")
def rules() -> list[dict[str, Any]]:
    require(str(TOOLS / "kubernetes-validate"))
    [document] = load_yaml(ALERTS.read_text())
    return [rule for group in document["groups"] for rule in group["rules"]]


@pytest.mark.parametrize("file", [MANIFEST, BACKUP_MANIFEST], ids=["nodes", "archiver"])
def test_the_manifest_matches_the_kubernetes_schemas(file: Path, tmp_path: Path) -> None:
    done = run_tool("kubernetes-validate", "--strict", file)
    assert (done.returncode, done.stdout.count("INFO")) == (0, len(manifest(file))), done.stdout + done.stderr
    misspelled = tmp_path / "misspelled.yaml"
    misspelled.write_text(file.read_text().replace("runAsNonRoot", "runAsNotRoot"))
    assert run_tool("kubernetes-validate", "--strict", misspelled).returncode != 0


def test_selectors_ports_and_volumes_of_the_manifest_refer_to_what_exists() -> None:
    require(str(TOOLS / "kubernetes-validate"))
    objects = manifest()
    spec = objects["StatefulSet", "respkv"]["spec"]
    labels, pod = spec["template"]["metadata"]["labels"], spec["template"]["spec"]
    [container] = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    for name in ("respkv", spec["serviceName"]):
        service = objects["Service", name]["spec"]
        assert service["selector"] == labels
        assert all(ports[port["targetPort"]] == port["port"] for port in service["ports"])
    assert spec["selector"] == objects["PodDisruptionBudget", "respkv"]["spec"]["selector"] == {"matchLabels": labels}
    volumes = [*pod["volumes"], *(claim["metadata"] for claim in spec["volumeClaimTemplates"])]
    assert {mount["name"] for mount in container["volumeMounts"]} == {volume["name"] for volume in volumes}
    assert f"USER {pod['securityContext']['runAsUser']}\n" in (ROOT / "conf/Dockerfile").read_text()


def test_kubernetes_starts_all_pods_at_once_and_replaces_each_when_it_can_be_spared() -> None:
    require(str(TOOLS / "kubernetes-validate"))
    spec = manifest()["StatefulSet", "respkv"]["spec"]
    assert (spec["podManagementPolicy"], spec["updateStrategy"]["type"]) == ("Parallel", "RollingUpdate")
    [container] = spec["template"]["spec"]["containers"]
    assert container["lifecycle"]["preStop"]["exec"]["command"][-1].endswith("respkv node prepare-stop")


def test_one_archiver_runs_with_the_image_password_and_restrictions_of_the_nodes() -> None:
    require(str(TOOLS / "kubernetes-validate"))
    nodes = manifest()["StatefulSet", "respkv"]["spec"]
    spec = manifest(BACKUP_MANIFEST)["Deployment", "respkv-backup"]["spec"]
    assert (spec["replicas"], spec["strategy"]) == (1, {"type": "Recreate"})
    labels = spec["template"]["metadata"]["labels"]
    assert spec["selector"] == {"matchLabels": labels}
    assert not nodes["selector"]["matchLabels"].items() <= labels.items()
    pod, node_pod = spec["template"]["spec"], nodes["template"]["spec"]
    for key in ("securityContext", "automountServiceAccountToken", "enableServiceLinks"):
        assert pod[key] == node_pod[key]
    [archiver], [node] = pod["containers"], node_pod["containers"]
    assert (archiver["image"], archiver["securityContext"]) == (node["image"], node["securityContext"])
    [password] = [each for each in node["env"] if each["name"] == "RESPKV_REQUIREPASS"]
    assert archiver["env"] == [password | {"name": "RESPKVCLI_AUTH"}]
    [port] = manifest()["Service", "respkv"]["spec"]["ports"]
    assert f"--url=redis://respkv:{port['port']}" in archiver["args"]
    app.parse_args(archiver["args"], exit_on_error=False)


# `respkv status` fails twice at the start, as if a pod were being refilled, and twice after each deletion.
FAKE_KUBECTL = """
failures=2
sleep() { :; }
kubectl() {
    case $1 in
        get) echo pod/respkv-0 pod/respkv-1 pod/respkv-2 ;;
        exec) [ $failures = 0 ] || { failures=$((failures - 1)); return 1; } ;;
        delete) echo "$2 with $failures"; failures=2 ;;
    esac
}
"""


def test_the_update_loop_deletes_a_pod_only_while_all_are_ready() -> None:
    script = FAKE_KUBECTL + sections("kubernetes.md")["Update"][0] + '\necho "end with $failures"'
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, timeout=START_S, check=True)
    assert done.stdout.splitlines() == [*(f"pod/respkv-{number} with 0" for number in range(3)), "end with 0"]


def test_promtool_accepts_the_configuration_and_its_rules(rules: list[dict[str, Any]]) -> None:
    done = run_tool("promtool", "check", "config", ROOT / "conf/prometheus.yml")
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{len(rules)} rules found" in done.stdout


def unit_test(name: str, severities: dict[str, str]) -> dict[str, Any]:
    """Returns the promtool test of a situation, which expects exactly its alerts to fire."""
    minutes, changed, alerts = SITUATIONS[name]
    inputs = []
    for series, healthy in (HEALTHY | NO_FOLLOWER).items():
        metric, _, labels = series.partition("{")
        value = changed.get(metric, healthy) if 'instance="n1"' in labels else healthy
        value = changed.get(series, value)
        values = value if isinstance(value, str) else f"{value}x{minutes}"
        prefix = "" if metric == "up" else "respkv_"
        job = "" if series in NO_FOLLOWER else 'job="respkv",'
        inputs.append({"series": f"{prefix}{metric}{{{job}{labels}", "values": values})
    expected = []
    for alert, own in alerts.items():
        all_labels = {"alertname": f"Respkv{alert}", "severity": severities[alert], "job": "respkv"} | own
        text = ",".join(f'{label}="{value}"' for label, value in all_labels.items())
        expected.append({"labels": f'ALERTS{{alertstate="firing",{text}}}', "value": 1})
    check = {"expr": 'ALERTS{alertstate="firing"}', "eval_time": f"{minutes}m", "exp_samples": expected}
    return {"name": name, "interval": "1m", "input_series": inputs, "promql_expr_test": [check]}


@pytest.mark.parametrize("name", SITUATIONS)
@pytest.mark.sample(release=len(SITUATIONS))
def test_exactly_the_expected_alerts_fire(name: str, rules: list[dict[str, Any]], tmp_path: Path) -> None:
    severities = {rule["alert"].removeprefix("Respkv"): rule["labels"]["severity"] for rule in rules}
    interval = "1h" if SITUATIONS[name][0] > 1440 else "1m"
    tests = {"rule_files": [str(ALERTS)], "evaluation_interval": interval, "tests": [unit_test(name, severities)]}
    (tmp_path / "tests.yml").write_text(json.dumps(tests))
    done = run_tool("promtool", "test", "rules", tmp_path / "tests.yml")
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_healthy_release_hides_no_alert_of_another_in_its_namespace(tmp_path: Path) -> None:
    test = unit_test("majority lost", {"NoMajority": "critical"})
    for each in unit_test("healthy", {})["input_series"]:
        test["input_series"].append(each | {"series": each["series"].replace("{", '{service="other",')})
    (tmp_path / "tests.yml").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": [test]}))
    done = run_tool("promtool", "test", "rules", tmp_path / "tests.yml")
    assert done.returncode == 0, done.stdout + done.stderr
    assert not re.search(r"\(job, namespace(?!, service)", ALERTS.read_text())


def test_every_alert_is_tested_and_documented_and_links_to_a_runbook(rules: list[dict[str, Any]]) -> None:
    names = {rule["alert"] for rule in rules}
    assert names == {f"Respkv{alert}" for _, _, alerts in SITUATIONS.values() for alert in alerts}
    documented = re.findall(r"^\| `(Respkv\w+)` \| (\w+)", (ROOT / "docs/reference/alerts.md").read_text(), re.M)
    assert dict(documented) == {rule["alert"]: rule["labels"]["severity"] for rule in rules}
    for rule in rules:
        page, _, anchor = rule["annotations"]["runbook_url"].partition("#")
        assert anchor in anchors(ROOT / page), rule["alert"]


@pytest.mark.parametrize("file", [ALERTS, ROOT / "conf/grafana.json"], ids=["alerts", "grafana"])
def test_no_query_matches_the_process_metrics_of_other_jobs(file: Path) -> None:
    assert re.findall(r'process_\w+\b(?!\{job=\\?"respkv\\?")', file.read_text()) == []


def test_the_dashboard_shows_one_cluster_at_a_time(tmp_path: Path) -> None:
    dashboard = json.loads((ROOT / "conf/grafana.json").read_text())
    assert {"namespace", "service"} <= {variable["name"] for variable in dashboard["templating"]["list"]}
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    for metric, labels in re.findall(r"\b(up\b|respkv_\w+|process_\w+)(\{.*?\})?", " ".join(queries)):
        assert 'namespace="$namespace", service="$service"' in labels, metric
    assert set(re.findall(r"\[(.*?)\]", " ".join(queries))) == {"$__rate_interval"}  # it spans several scrapes
    queries = [query.replace("$__rate_interval", "4m") for query in queries]
    records = [{"record": f"query{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": records}]}))
    done = run_tool("promtool", "check", "rules", tmp_path / "rules.yml")
    assert done.returncode == 0, done.stdout + done.stderr


# Situation: (a panel, series with one sample per minute, the panel's values by their labels after eight minutes).
PANELS: dict[str, tuple[str, dict[str, str], dict[str, float]]] = {
    "scrapes at different moments": (
        "Replica lag (entries)",
        {
            'shard_applied_index{node="n1",shard="0"}': "667+8000x8",
            'shard_applied_index{node="n2",shard="0"}': "0+8000x8",
            'shard_lag_entries{node="n1",shard="0"}': "3x8",
            'shard_lag_entries{node="n2",shard="0"}': "0x8",
        },
        {'{shard="0"}': 3},
    ),
    "restart from an earlier index": (
        "Entries applied per second",
        {'shard_applied_index{node="n1",shard="0"}': "9000000x7 8999990"},
        {'{node="n1"}': 0},
    ),
    "steady writes": (
        "Entries applied per second",
        {'shard_applied_index{node="n1",shard="0"}': "0+600x8"},
        {'{node="n1"}': 10},
    ),
    "all shards led": (
        "Shards without a leader",
        {'shard_voters{node="n1",shard="0"}': "1x8", 'shard_is_leader{node="n1",shard="0"}': "1x8"},
        {"{}": 0},
    ),
    "all replicas of a shard down": (
        "Shards without a leader",
        {
            'shard_voters{node="n1",shard="0"}': "1x8",
            'shard_voters{node="n1",shard="1"}': "1x8",
            'shard_is_leader{node="n1",shard="0"}': "1x8",
        },
        {"{}": 1},
    ),
    "one election and a new replica": (
        "Elections",
        {
            'shard_term{node="n1",shard="0"}': "7x6 8 8",
            'shard_term{node="n2",shard="0"}': "7x7 8",
            'shard_term{node="n1",shard="1"}': "5x8",
            'shard_term{node="n2",shard="1"}': "_x6 0 5 5",
        },
        {'{shard="0"}': 1, '{shard="1"}': 0},
    ),
    "errors": ("Error replies per second", {'errors_total{node="n1"}': "0+120x8"}, {'{node="n1"}': 2}),
}


@pytest.mark.parametrize("name", PANELS)
@pytest.mark.sample(release=len(PANELS))
def test_a_panel_shows_the_true_value(name: str, tmp_path: Path) -> None:
    title, series, values = PANELS[name]
    [panel] = [
        each for each in json.loads((ROOT / "conf/grafana.json").read_text())["panels"] if each["title"] == title
    ]
    query = re.sub(r"\$(namespace|service)", "", panel["targets"][0]["expr"]).replace("$__rate_interval", "4m")
    expected = [{"labels": labels, "value": value} for labels, value in values.items()]
    test = {
        "interval": "1m",
        "input_series": [{"series": f"respkv_{each}", "values": samples} for each, samples in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": "8m", "exp_samples": expected}],
    }
    (tmp_path / "tests.yml").write_text(json.dumps({"tests": [test]}))
    done = run_tool("promtool", "test", "rules", tmp_path / "tests.yml")
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_nodes_of_one_machine_get_different_labels() -> None:
    [pattern] = re.findall(r'regex: "(.*)"', (ROOT / "conf/prometheus.yml").read_text())
    targets = ("n1:9121", "n1:9122", "n1:19121", "[::1]:9121", "[::1]:9122")
    labels = [re.sub(f"^(?:{pattern})$", r"\1", target) for target in targets]
    assert labels == ["n1", "n1:9122", "n1:19121", "[::1]", "[::1]:9122"]


def test_a_node_serves_every_metric_of_the_rules_with_the_labels_of_the_unit_tests(tmp_path: Path) -> None:
    assumed = {
        (f"respkv_{series.partition('{')[0]}", frozenset(re.findall(r'(\w+)="', series)) - {"instance"})
        for series in HEALTHY
        if not series.startswith("up{")
    }
    of_follower = {"respkv_standby_lag_seconds"}  # the runbook of the standby reads it
    assert set(re.findall(r"respkv_\w+", ALERTS.read_text())) == {name for name, _ in assumed} | of_follower
    port = free_ports(1)

    def served() -> set[tuple[str, frozenset[str]]]:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=START_S) as response:
            samples = re.findall(r"^(\w+)(.*)", response.read().decode(), re.M)
        return {(name, frozenset(re.findall(r'(\w+)="', rest))) for name, rest in samples}

    with running_cluster(tmp_path, nodes=1, shards=1, start=False) as cluster:
        cluster["n1"].options |= Authority(tmp_path).node_options() | {"TLS_PORT": str(free_ports(1))}
        cluster["n1"].options["TLS_CLUSTER"] = "no"
        cluster["n1"].options["METRICS_PORT"] = str(port)
        cluster.start()
        cluster.join("n2", DISK_HEADROOM_BYTES=str(1 << 50))
        cluster.restart_with_join()
        with redis.Redis(cluster["n1"].host, cluster["n1"].port) as client:
            client.execute_command(*report())
        cluster.change("shard", "replicas", "2", "--no-wait")  # waits for disk space on n2
        wait_until(lambda: ("respkv_change_progress_ratio", frozenset()) in served(), "the change is reported")
        assert assumed - served() == set()
        drawn = set(re.findall(r"(?:respkv|process)_\w+", (ROOT / "conf/grafana.json").read_text()))
        assert drawn - {name for name, _ in served()} == {"respkv_follower_round_trip_seconds"}  # n2 has no replica


@pytest.mark.parametrize("name", ["systemd", "systemd-backup", "systemd-standby"])
def test_systemd_accepts_the_printed_unit(name: str, tmp_path: Path) -> None:
    require("systemd-analyze")
    unit = tmp_path / example.FILES[name]
    unit.write_bytes(subprocess.check_output([sys.executable, "-m", "respkv", "example", name], timeout=START_S))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=START_S)
    assert done.returncode == 0, done.stderr
    assert unit.name not in done.stderr  # an invalid line is only a warning


@pytest.mark.parametrize("file", ["respkv-backup.service", "respkv-standby.service"])
def test_the_unit_of_a_tool_has_the_sandbox_of_a_node(file: str) -> None:
    node, tool = ((ROOT / "conf" / name).read_text() for name in ("respkv.service", file))
    sandbox = node[node.index("DynamicUser=") :]
    assert tool.endswith(sandbox.replace("StateDirectory=respkv", "StateDirectory=respkv-backup"))


def test_the_follower_has_the_user_of_the_archiver_and_a_private_tmpdir_on_disk() -> None:
    unit = (ROOT / "conf/respkv-standby.service").read_text()
    assert {"User=respkv-backup", "Environment=TMPDIR=/var/tmp", "PrivateTmp=yes"} <= set(unit.splitlines())
