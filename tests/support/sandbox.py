"""Restricts this process as systemd would, and executes a command: `python -IS sandbox.py SETTINGS COMMAND...`.

`tests.support.systemd` derives SETTINGS, a JSON object, from the units. The process keeps its id, and needs no
privilege but user namespaces. This file imports only the standard library, so that it starts quickly.
"""

from __future__ import annotations

import ctypes
import errno
import json
import mmap
import os
import stat
import sys
from pathlib import Path
from typing import Any

USER_ID = 61184  # the first of DynamicUser's range

_CLONE_NEWNS, _CLONE_NEWUSER = 0x20000, 0x10000000
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000
_AT_FDCWD, _AT_RECURSIVE = -100, 0x8000
_MOUNT_SETATTR = 442  # on all architectures; glibc has a wrapper only since 2.36
_PR_CAPBSET_DROP = 24
_SHM_EXEC = 0o100000
_ALLOW, _ERRNO = 0x7FFF0000, 0x50000
_EQUAL, _GREATER, _MASKED_EQUAL = 4, 6, 7
_DEVICES = ("/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom")

_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int, what: str) -> None:
    if result < 0:
        raise OSError(ctypes.get_errno(), f"{what}: {os.strerror(ctypes.get_errno())}")


def _become_unprivileged_user() -> None:
    """Enters new user and mount namespaces. The capabilities that this grants end at the next exec."""
    uid, gid = os.getuid(), os.getgid()
    _check(_libc.unshare(_CLONE_NEWUSER | _CLONE_NEWNS), "unshare")
    for name, text in (("setgroups", "deny"), ("uid_map", f"{USER_ID} {uid} 1"), ("gid_map", f"{USER_ID} {gid} 1")):
        with open(f"/proc/self/{name}", "w") as file:
            file.write(text)
    capability = 0
    while _libc.prctl(_PR_CAPBSET_DROP, capability, 0, 0, 0) == 0:
        capability += 1


# -- files


def _mount(source: str, target: str, flags: int) -> None:
    _check(_libc.mount(os.fsencode(source), os.fsencode(target), None, ctypes.c_ulong(flags), None), f"mount {target}")


def _hide(path: str) -> None:
    """The default mode is sticky, which would keep a user from opening root's /dev/null with O_CREAT."""
    _check(_libc.mount(b"tmpfs", os.fsencode(path), b"tmpfs", ctypes.c_ulong(0), b"mode=755"), f"mount {path}")


def _bind(fd: int, target: str) -> None:
    if stat.S_ISDIR(os.fstat(fd).st_mode):
        Path(target).mkdir(parents=True, exist_ok=True)
    elif not Path(target).exists():
        os.mknod(target)
    _mount(f"/proc/self/fd/{fd}", target, flags=_MS_BIND | _MS_REC)


def _set_read_only(path: str, is_read_only: bool, flags: int = 0) -> None:
    attributes = (ctypes.c_uint64 * 4)(is_read_only, not is_read_only)  # those to set, and those to clear
    size = ctypes.c_size_t(ctypes.sizeof(attributes))
    _check(_libc.syscall(_MOUNT_SETATTR, _AT_FDCWD, os.fsencode(path), flags, attributes, size), f"remount {path}")


def _restrict_files(settings: dict[str, Any]) -> None:
    _mount("none", "/", flags=_MS_REC | _MS_PRIVATE)
    hidden = [path for path in settings["hidden"] if Path(path).is_dir()]
    sources = {path: path for path in settings["visible"]} | settings["writable"]
    if "/dev" in hidden:
        sources |= {path: path for path in _DEVICES}
    opened = {target: os.open(source, os.O_PATH) for target, source in sources.items()}  # before a mount covers them
    for path in hidden:
        _hide(path)
    for target in sorted(opened):  # parents first
        _bind(opened[target], target)
    if "/dev" in hidden:
        Path("/dev/fd").symlink_to("/proc/self/fd")
    if settings["is_read_only"]:
        _set_read_only("/", True, _AT_RECURSIVE)
        for path in (*settings["writable"], "/proc"):
            _set_read_only(path, False)
    if settings["hides_proc"]:
        _hide_proc(settings["spare_directory"])


def _hide_proc(spare_directory: str) -> None:
    """Leaves only the process's own directory. A real mount with `subset=pid` would need a new PID namespace."""
    _mount("/proc", spare_directory, flags=_MS_BIND | _MS_REC)
    _hide("/proc")
    for name in ("self", "thread-self"):
        Path("/proc", name).symlink_to(Path(spare_directory, name))


# -- system calls


class _Comparison(ctypes.Structure):
    _fields_ = (("argument", ctypes.c_uint), ("operator", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64))


class _Filter:
    """A seccomp filter for the native architecture. A call of another architecture kills its thread."""

    def __init__(self, default_action: int) -> None:
        self._library = ctypes.CDLL("libseccomp.so.2")
        self._library.seccomp_init.restype = ctypes.c_void_p
        self._context = ctypes.c_void_p(self._library.seccomp_init(default_action))

    def add(self, action: int, call: str, *comparison: int) -> None:
        """Ignores a call that this architecture lacks. `comparison` has the fields of a `_Comparison`."""
        if (number := self._library.seccomp_syscall_resolve_name(call.encode())) >= 0:
            condition = ctypes.byref(_Comparison(*comparison))
            status = self._library.seccomp_rule_add_array(self._context, action, number, bool(comparison), condition)
            assert status == 0, f"cannot add a rule for {call}: {os.strerror(-status)}"

    def refuse_bits(self, call: str, argument: int, bits: int) -> None:
        self.add(_ERRNO | errno.EPERM, call, argument, _MASKED_EQUAL, bits, bits)

    def load(self) -> None:
        """Also sets no_new_privs."""
        status = self._library.seccomp_load(self._context)
        assert status == 0, f"cannot load a seccomp filter: {os.strerror(-status)}"


def _refuse_arguments(settings: dict[str, Any]) -> None:
    """Applies the restrictions under which a call fails, with the errors that systemd chooses."""
    rules = _Filter(_ALLOW)
    if families := settings["families"]:
        for family in set(range(max(families))) - set(families):
            rules.add(_ERRNO | errno.EAFNOSUPPORT, "socket", 0, _EQUAL, family)
        rules.add(_ERRNO | errno.EAFNOSUPPORT, "socket", 0, _GREATER, max(families))
    if settings["denies_write_execute"]:
        rules.refuse_bits("mmap", 2, mmap.PROT_WRITE | mmap.PROT_EXEC)
        rules.refuse_bits("mprotect", 2, mmap.PROT_EXEC)
        rules.refuse_bits("pkey_mprotect", 2, mmap.PROT_EXEC)
        rules.refuse_bits("shmat", 2, _SHM_EXEC)
    rules.load()


def _refuse_forbidden_calls(settings: dict[str, Any]) -> None:
    rules = _Filter(_ERRNO | errno.ENOSYS)
    for call in settings["calls"]:
        rules.add(_ALLOW, call)
    rules.load()


def main() -> None:
    settings, command = json.loads(sys.argv[1]), sys.argv[2:]
    _become_unprivileged_user()
    _restrict_files(settings)
    os.chdir("/")
    os.umask(settings["umask"])
    os.environ.pop("TMPDIR", None)
    os.environ.update(settings["environment"])
    _refuse_arguments(settings)
    _refuse_forbidden_calls(settings)
    os.execv(command[0], command)


if __name__ == "__main__":
    main()
