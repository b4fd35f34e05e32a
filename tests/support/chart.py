"""Renders conf/chart without a cluster.

`python -m tests.support.chart` regenerates the manifests in conf/, and the chart's list of option names.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from respkv.config.tree import Option, options
from respkv.config.values import Choice, lines, size_or_auto, yes_no_optional
from tests.support.cluster import ROOT, START_S
from tests.support.deployment import BACKUP_MANIFEST, MANIFEST, TOOLS, load_yaml

CHART = ROOT / "conf/chart"
OPTION_NAMES = CHART / "options.txt"
HELM = TOOLS / "helm"
IMAGE = {"image": {"repository": "respkv"}}  # the only required value

_NODES_HEADER = """\
# A three-node respkv cluster. docs/kubernetes.md explains how to create the Secret, scale the cluster and upgrade it.
#
# Set `image` to your build of the container image before you apply this file.
"""
_BACKUP_HEADER = """\
# The archiver, which continuously backs up the cluster of kubernetes.yaml to S3. It belongs in the same namespace, and
# needs the Secret `respkv-backup` with the AWS_* variables.
#
# Set `image` and the destination before you apply this file.
"""
_BACKUP = {"enabled": True, "destination": "s3://bucket/prefix", "existingSecret": "respkv-backup"}


class Refused(Exception):
    """Helm has failed. The argument is its error output."""


def helm(*arguments: str | Path, values: Mapping[str, Any] | None = None) -> str:
    """Runs a Helm command that needs no cluster, and returns its output. Raises Refused."""
    done = subprocess.run(
        [HELM, *arguments, "--values=-"],
        input=json.dumps({**IMAGE, **(values or {})}),
        env={"KUBECONFIG": os.devnull},
        capture_output=True,
        text=True,
        timeout=START_S,
    )
    if done.returncode:
        raise Refused(done.stderr + done.stdout)
    return done.stdout


def render(
    values: Mapping[str, Any] | None = None, release: str = "respkv", namespace: str = "default", chart: Path = CHART
) -> dict[tuple[str, str], Any]:
    """Returns the Kubernetes objects by kind and name. Raises Refused."""
    text = helm("template", release, chart, "--namespace", namespace, values=values)
    return {(each["kind"], each["metadata"]["name"]): each for each in load_yaml(text) if each}


def option_names() -> str:
    """Returns the text that OPTION_NAMES should have."""
    return "".join(f"{name.replace('.', '-')}{' text' * _is_text(each)}\n" for name, each in sorted(options().items()))


def _is_text(option: Option) -> bool:
    """Whether its value is free text, which YAML must not convert."""
    has_choices = isinstance(option.parse, Choice) or option.parse in (yes_no_optional, size_or_auto)
    return option.parse is lines or (isinstance(option.default, str | Path | None) and not has_choices)


def stamp(text: str) -> str:
    """Returns the line that follows `text` in a manifest. Its checksum reveals a stale or edited file without Helm."""
    files = [CHART / "Chart.yaml", CHART / "values.yaml", *sorted(CHART.glob("templates/[!.]*"))]
    checksum = hashlib.sha256(b"".join(file.read_bytes() for file in files) + text.encode())
    return f"# Generated from the Helm chart in conf/chart; checksum {checksum.hexdigest()[:12]}.\n"


def manifests() -> dict[Path, str]:
    """Returns the text that each manifest should have."""
    return {
        MANIFEST: _manifest(_NODES_HEADER, {}),
        BACKUP_MANIFEST: _manifest(_BACKUP_HEADER, {"backup": _BACKUP}, "--show-only=templates/backup.yaml"),
    }


def _manifest(header: str, values: dict[str, Any], *flags: str) -> str:
    output = helm("template", "respkv", CHART, *flags, values=values | {"auth": {"existingSecret": "respkv"}})
    text = header + re.sub(r"^(# Source: .*)?\n", "", output, flags=re.M)  # blank lines vary with Helm's version
    return text + stamp(text)


if __name__ == "__main__":
    OPTION_NAMES.write_text(option_names())
    for path, content in manifests().items():
        path.write_text(content)
