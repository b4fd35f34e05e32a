"""Reads the deployment files in conf/ with the tools that `.ci/deploy` installs."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from tests.support.cluster import ROOT

TOOLS = ROOT / ".deploy-tools/bin"
MANIFEST = ROOT / "conf/kubernetes.yaml"
BACKUP_MANIFEST = ROOT / "conf/kubernetes-backup.yaml"
ALERTS = ROOT / "conf/alerts.yml"
_TO_JSON = "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)"


def load_yaml(text: str) -> list[Any]:
    """Returns the documents of a YAML stream. The parser comes with kubernetes-validate."""
    done = subprocess.run([TOOLS / "python", "-c", _TO_JSON], input=text, capture_output=True, text=True, check=True)
    return list(json.loads(done.stdout))


def manifest(file: Path = MANIFEST) -> dict[tuple[str, str], Any]:
    """Returns the Kubernetes objects by kind and name."""
    return {(each["kind"], each["metadata"]["name"]): each for each in load_yaml(file.read_text())}
