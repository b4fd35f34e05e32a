"""Runs a command as root in private namespaces, for tests that need kernel networking or really full disks.

Its mounts, network and processes are invisible outside and end with the command, however it exits. This requires
`unshare` (util-linux), `ip` (iproute2), and either root or unprivileged user namespaces; many containers allow neither.
`unavailable_reason` returns a readable description of what is missing.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from functools import cache

PROBE_S = 30
_SET_UP = 'mount -t tmpfs tmpfs /run && ip link set lo up && exec "$@"'
_PROBE = (
    "ip netns add probe && ip link add probe0 type bridge && "
    "ip link add probe1 type veth peer name eth0 netns probe && ip link set probe1 master probe0"
)


def isolated(command: Sequence[str], *, user: bool | None = None) -> list[str]:
    """Wraps `command` so that it runs in private namespaces."""
    user = _needs_user_namespace() if user is None else user
    unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child"]
    if user:
        unshare += ["--user", "--map-root-user"]
    return [*unshare, "sh", "-c", _SET_UP, "sh", *command]


@cache
def unavailable_reason() -> str | None:
    """Returns why `isolated` is unavailable on this machine, or None if it is available."""
    for tool in ("unshare", "ip", "mount"):
        if shutil.which(tool) is None:
            return f"there is no `{tool}` here"
    problems = [_probe_error(user) for user in (False, True)]
    return None if None in problems else f"namespaces cannot be made here: {problems[-1]}"


@cache
def _needs_user_namespace() -> bool:
    """Whether a user namespace is required."""
    return os.getuid() != 0 or _probe_error(user=False) is not None


@cache
def _probe_error(user: bool) -> str | None:
    done = subprocess.run(
        isolated(["sh", "-c", _PROBE], user=user), capture_output=True, text=True, timeout=PROBE_S, check=False
    )
    return None if done.returncode == 0 else " ".join(done.stderr.split()) or f"status {done.returncode}"
