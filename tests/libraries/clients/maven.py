"""Builds the Java programs, and writes their key stores."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.libraries.clients.examples import example, with_examples
from tests.support.cluster import ROOT

_PATH = os.pathsep.join([str(ROOT / ".toolchains/java/bin"), *os.get_exec_path()])
# Several JVMs share the CPU with the nodes, and none runs long enough to gain from the optimizing compiler.
_JVM_FLAGS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-Xmx256m"]
_WRITE_CLASS_PATH = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath"


def _run(command: list[str], directory: Path) -> None:
    env = os.environ | {"PATH": _PATH, "MAVEN_OPTS": " ".join([*_JVM_FLAGS, os.environ.get("MAVEN_OPTS", "")])}
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def java_command(source: Path) -> list[str]:
    """Builds a Maven project with the manual's examples. Returns the command that runs it, without the main class."""
    java, maven = shutil.which("java", path=_PATH), shutil.which("mvn", path=_PATH)
    if java is None or maven is None:
        pytest.skip("needs Java and Maven: run `.ci/toolchain java`")
    project = with_examples(source, "java", ".java")
    jars = project / "target/class-path.txt"
    _run([maven, "--batch-mode", "--quiet", "compile", _WRITE_CLASS_PATH, f"-Dmdep.outputFile={jars}"], project)
    return [java, *_JVM_FLAGS, "-cp", f"{project / 'target/classes'}{os.pathsep}{jars.read_text()}"]


def write_key_stores(directory: Path) -> None:
    """Converts a site's certificates to `app.p12` and `ca.p12` with the manual's commands."""
    _run(["sh", "-ec", example("Certificates for Java", "sh")], directory)
