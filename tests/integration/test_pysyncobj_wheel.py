"""Installations must get PySyncObj although the newest setuptools cannot build it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
import zipfile
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.support.cluster import ROOT, START_S

SCRIPT = ROOT / ".ci/pysyncobj"
# The `setuptools.build_meta` of a release that builds anything by copying the wheel that the source has.
WORKING_BACKEND = """
import glob, shutil

class __legacy__:
    def build_wheel(directory, *_):
        [wheel] = glob.glob("*.whl")
        shutil.copy(wheel, directory)
        return wheel
"""


def write_wheel(directory: Path, name: str, release: str, files: dict[str, str]) -> Path:
    metadata = {
        "METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {release}\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "RECORD": "",
    }
    with zipfile.ZipFile(path := directory / f"{name}-{release}-py3-none-any.whl", "w") as wheel:
        for file, text in (files | {f"{name}-{release}.dist-info/{key}": metadata[key] for key in metadata}).items():
            wheel.writestr(file, text)
    return path


@pytest.mark.slow
def test_the_wheel_is_built_although_the_newest_setuptools_refuses(tmp_path: Path) -> None:
    (index := tmp_path / "index").mkdir()
    [pinned] = re.findall(r"setuptools==([\d.]+)", SCRIPT.read_text())
    for release, backend in {pinned: WORKING_BACKEND, "999": "raise SystemExit('invalid key')"}.items():
        write_wheel(index, "setuptools", release, {"setuptools/__init__.py": "", "setuptools/build_meta.py": backend})
    (source := tmp_path / f"pysyncobj-{version('pysyncobj')}").mkdir()
    (source / "setup.py").touch()
    wheel = write_wheel(source, "pysyncobj", version("pysyncobj"), {})
    with tarfile.open(index / f"{source.name}.tar.gz", "w:gz") as sdist:
        sdist.add(source, source.name)

    offline = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(index), "PIP_NO_CACHE_DIR": "1"}
    subprocess.run([SCRIPT, sys.executable, tmp_path / "dist"], env=os.environ | offline, check=True, timeout=START_S)
    assert (tmp_path / "dist" / wheel.name).read_bytes() == wheel.read_bytes()


@pytest.mark.parametrize("file", [".ci/venv", "conf/Dockerfile"])
def test_an_installation_takes_that_wheel(file: str) -> None:
    text = (ROOT / file).read_text()
    [directory] = re.findall(r"\.ci/pysyncobj \S+ (\S+)", text)
    assert re.search(rf"pip install .*--find-links {re.escape(directory)} ", text)


@pytest.mark.parametrize("file", ["Makefile", ".github/workflows/release.yml"])
def test_the_distributed_files_include_that_wheel(file: str) -> None:
    assert re.search(r"\.ci/pysyncobj \S+ dist\n", (ROOT / file).read_text())
