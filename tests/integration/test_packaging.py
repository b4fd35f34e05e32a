"""Tests `respkv example` in a checkout, and in wheels built from the sdist and from the image's build context."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from pathlib import Path

import pytest

from respkv.cli import example, main
from tests.support.cluster import ROOT, START_S


def build(source: Path, target: str, output: Path) -> Path:
    command = [sys.executable, "-m", "hatchling", "build", "--target", target, "--directory", str(output)]
    subprocess.run(command, cwd=source, check=True, timeout=START_S)
    [built] = output.iterdir()
    return built


def unpacked_sdist(directory: Path) -> Path:
    with tarfile.open(build(ROOT, "sdist", directory / "sdist")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # added in Python 3.11.4
        archive.extractall(directory / "source")
    [source] = (directory / "source").iterdir()
    return source


def image_source(directory: Path) -> Path:
    """Returns a directory with the files that the image's build stage copies from its context."""
    stage = (ROOT / "conf/Dockerfile").read_text().split("\nFROM ")[1]
    copied = {name for line in re.findall(r"^COPY (.*)$", stage, re.M) for name in line.split()[:-1]}
    source = directory / "source"
    for name in re.findall(r"^!(.*)$", (ROOT / "conf/Dockerfile.dockerignore").read_text(), re.M):
        if Path(name).parts[0] in copied:
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            (shutil.copytree if (ROOT / name).is_dir() else shutil.copy)(ROOT / name, source / name)
    return source


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("origin", ["sdist", "image"])
def test_a_wheel_prints_every_file(origin: str, tmp_path: Path) -> None:
    source = unpacked_sdist(tmp_path) if origin == "sdist" else image_source(tmp_path)
    site = tmp_path / "site"
    with zipfile.ZipFile(build(source, "wheel", tmp_path / "wheel")) as wheel:
        wheel.extractall(site)
    assert {file.name for file in (site / "respkv/conf").iterdir()} == set(example.FILES.values())
    # -S skips the .pth file through which an editable install would offer the checkout.
    variables = {"PYTHONPATH": f"{site}:{sysconfig.get_path('purelib')}"}
    for name, file in example.FILES.items():
        command = [sys.executable, "-S", "-m", "respkv", "example", name]
        printed = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True, timeout=START_S)
        expected = (ROOT / "conf" / file).read_text()
        if file.endswith(".service"):
            expected = expected.replace("=/opt/respkv/bin/respkv ", f"={sys.executable} -m respkv ")
        assert printed == expected


def test_a_checkout_prints_its_own_files(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["example", "config"]) == 0
    assert capsys.readouterr() == ((ROOT / "conf/respkv.toml").read_text(), "")


def test_the_help_and_the_error_for_an_unknown_name_list_every_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["example", "--help"]) == 0
    assert re.findall(r"^ +([\w-]+)   +\w", capsys.readouterr().out, re.M) == list(example.FILES)
    assert main(["example", "unit"]) == 2
    assert capsys.readouterr() == ("", f"respkv: NAME: must be one of {', '.join(example.FILES)}, not 'unit'\n")


@pytest.mark.parametrize(
    ("script", "program"),
    [
        ("/srv/kv/bin/respkv", "/srv/kv/bin/respkv"),
        ("srv/respkv", "/srv/respkv"),
        ("/srv/a b/100%/respkv", '"/srv/a b/100%%/respkv"'),
    ],
)
def test_the_unit_starts_the_script_that_printed_it(
    script: str, program: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir("/")
    monkeypatch.setattr(sys, "argv", [script])
    assert example.run("systemd") == 0
    assert f"\nExecStart={program} server " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("script", "python", "hidden"),
    [
        ("/opt/kv/bin/respkv", "/usr/bin/python3", None),
        ("/home/ann/kv/bin/respkv", "/usr/bin/python3", "/home/ann/kv/bin/respkv"),
        ("/opt/kv/bin/respkv", "/root/python/bin/python3", "/root/python/bin/python3"),
    ],
)
def test_it_warns_if_the_unit_hides_the_installation(
    script: str, python: str, hidden: str | None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", [script])
    monkeypatch.setattr(sys, "executable", python)
    assert example.run("systemd") == 0
    named = re.findall(r"cannot read (.+?),", capsys.readouterr().err)
    checkout = (ROOT / "respkv").resolve()  # which may itself be in a hidden directory
    assert [path for path in named if Path(path).resolve() != checkout] == ([hidden] if hidden else [])
