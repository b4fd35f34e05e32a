"""Runs `respkv restore --follow` as a subprocess."""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager

from tests.support.cluster import ROOT, STOP_S, environment


@contextmanager
def following(destination, url, *flags, variables={}):  # noqa: B006
    words = [sys.executable, "-m", "respkv", "restore", str(destination), "--follow", "--url", url, *flags]
    options = {"stderr": subprocess.STDOUT, "stdout": subprocess.PIPE, "text": True, "cwd": ROOT}
    with subprocess.Popen(words, env=environment({}) | variables, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(process, status):
    output = process.communicate(timeout=STOP_S)[0]
    assert process.returncode == status, output
    return output
