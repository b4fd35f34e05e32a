"""Every call that is specific to Linux, each with a fallback for systems that lack it, such as macOS.

Other modules use portable POSIX calls only. A fallback keeps results correct and writes durable; it may lose an
optimization or a statistic. Each docstring states its fallback.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import io
import os
import resource
import select
import socket
import struct
import sys
import termios
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Any, Final

PROC: Final = Path("/proc")
CORRUPTION_ERRORS: Final = (errno.EUCLEAN,) if hasattr(errno, "EUCLEAN") else ()
"""The error numbers, besides those of POSIX, with which a file system reports that its own structures are corrupt."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_KEPT_BLOCK_BYTES, _KEPT_HEAP_BYTES = 16 << 20, 32 << 20
_PR_SET_THP_DISABLE: Final = 41
_SYNC_FILE_RANGE_WRITE: Final = 2
_COPIED_BYTES_MAX: Final = 256 << 10
_RWF_DONTCACHE: Final = 0x80
_STATFS_BYTES: Final = 256  # more than `struct statfs` has, which starts with the type
_FUSE_TYPES: Final = (0x65735546, 0x01021997)  # FUSE, which includes virtiofs, and 9p
_FS_IOC_GETFLAGS: Final = 0x80086601
_FS_IOC_SETFLAGS: Final = 0x40086602
_FS_NOCOW_FL: Final = 0x800000
_BTRFS_IOC_SPACE_INFO: Final = 0xC0109414
_BTRFS_GROUP_DATA: Final = 0x1
_BTRFS_GROUP_REDUNDANT: Final = 0x7F0  # DUP, and all RAID profiles except RAID0
_FS_FLAGS: Final = struct.Struct("I4x")
_BTRFS_SPACES: Final = struct.Struct("QQ")  # the room for spaces, and the number returned
_BTRFS_SPACE: Final = struct.Struct("Q16x")  # its flags
_BTRFS_SPACES_MAX: Final = 32
_AT_FDCWD: Final = -100
_RENAME_NOREPLACE: Final = 1
_TCP_INFO_BYTES: Final = 136
_TCP_INFO_LAST_DATA_RECV: Final = 52
_JIFFY_MS_MAX: Final = 10
_TCP_LISTEN: Final = "0A"  # the state column of /proc/net/tcp
_STAT_ARG_START: Final = 45  # index in /proc/PID/stat, counted from the field after the command name
_DARWIN_OPEN_MAX: Final = 10_240
_TM_BYTES: Final = 128  # more than `struct tm` has on any system
_CAPABILITY_VERSION: Final = 0x20080522
_CAP_DAC_OVERRIDE: Final = 1 << 1
_CAP_DAC_READ_SEARCH: Final = 1 << 2


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


# -- time

monotonic_s: Final[Callable[[], float]] = partial(
    time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
)
"""Reads a monotonic clock that keeps running while the machine is suspended: CLOCK_BOOTTIME, else CLOCK_MONOTONIC,
which has that property on macOS."""


def strftime(unix_s: int, template: bytes, bytes_max: int) -> bytes | None:
    """Formats a time in UTC with the C library's directives. Returns None if the text is empty or too long."""
    fields, text = ctypes.create_string_buffer(_TM_BYTES), ctypes.create_string_buffer(bytes_max)
    _libc().gmtime_r(ctypes.byref(ctypes.c_int64(unix_s)), fields)
    return text.value if _libc().strftime(text, ctypes.c_size_t(bytes_max), template, fields) else None


def strptime(text: bytes, template: bytes) -> float | None:
    """Parses a time in UTC with the C library's directives. Returns None unless `text` starts with one."""
    libc, fields = _libc(), ctypes.create_string_buffer(_TM_BYTES)
    libc.strptime.restype, libc.timegm.restype = ctypes.c_void_p, ctypes.c_int64
    return float(libc.timegm(fields)) if libc.strptime(text, template, fields) else None


# -- files


def sync_data(fd: int) -> None:
    """Makes a file's data durable with fdatasync, else with `sync_all`. Raises OSError."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync_all(fd)


def sync_all(fd: int) -> None:
    """Makes a file or directory durable, including its metadata. Raises OSError.

    Uses F_FULLFSYNC where it exists, because fsync on macOS does not flush the drive's cache.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    else:
        os.fsync(fd)


def allocate(fd: int, size_bytes: int) -> None:
    """Reserves disk blocks for the first `size_bytes` of a file. The fallback only extends the file. Raises OSError."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size_bytes)
    elif os.fstat(fd).st_size < size_bytes:
        os.ftruncate(fd, size_bytes)


def disable_copy_on_write(directory: Path) -> None:
    """Works like `chattr +C`: overwriting a file that is later created in `directory` needs no free space.

    Such files have no Btrfs checksums. So it does nothing if Btrfs stores redundant copies of the data, which it could
    then no longer repair. It also does nothing on other file systems, and ignores errors.
    """
    if sys.platform != "linux":
        return
    with suppress(OSError):
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            if not _has_redundant_data(fd):
                (flags,) = _FS_FLAGS.unpack(fcntl.ioctl(fd, _FS_IOC_GETFLAGS, bytes(_FS_FLAGS.size)))
                if not flags & _FS_NOCOW_FL:
                    fcntl.ioctl(fd, _FS_IOC_SETFLAGS, _FS_FLAGS.pack(flags | _FS_NOCOW_FL))
        finally:
            os.close(fd)


def _has_redundant_data(fd: int) -> bool:
    """Raises OSError unless `fd` is on Btrfs."""
    info = fcntl.ioctl(
        fd,
        _BTRFS_IOC_SPACE_INFO,
        _BTRFS_SPACES.pack(_BTRFS_SPACES_MAX, 0) + bytes(_BTRFS_SPACES_MAX * _BTRFS_SPACE.size),
    )
    spaces = info[_BTRFS_SPACES.size :][: _BTRFS_SPACES.unpack_from(info)[1] * _BTRFS_SPACE.size]
    return any(
        flags & _BTRFS_GROUP_DATA and flags & _BTRFS_GROUP_REDUNDANT for (flags,) in _BTRFS_SPACE.iter_unpack(spaces)
    )


def rename_exclusive(old: Path, new: Path) -> None:
    """Atomically renames a file unless `new` exists. Raises OSError, such as FileExistsError.

    Uses renameat2, which needs no hard links. The fallback, also for file systems such as NFS, is link and unlink.
    """
    with suppress(AttributeError):
        if _libc().renameat2(_AT_FDCWD, bytes(old), _AT_FDCWD, bytes(new), _RENAME_NOREPLACE) == 0:
            return
    try:
        os.link(old, new)
    except FileExistsError:
        if old.stat().st_nlink == 1:  # otherwise NFS has retransmitted a request that had succeeded
            raise
    old.unlink()


def can_read_cached(fd: int) -> bool:
    """Whether `read_cached` works on this file. It does not on tmpfs and ZFS, for example, or without RWF_NOWAIT."""
    try:
        os.preadv(fd, [bytearray(1)], 0, os.RWF_NOWAIT)
    except BlockingIOError:
        pass
    except (OSError, AttributeError, NotImplementedError):
        return False
    return True


def read_cached(fd: int, size_bytes: int, offset: int) -> bytes | None:
    """Works like `os.pread` if the kernel has all of the data in memory, and returns None otherwise.

    A miss may start the disk read, and then sleeps while the device's queue is full.

    A short read or an error says nothing about the file: some kernels report a miss as the end of the file, or as EIO.
    """
    if size_bytes > _COPIED_BYTES_MAX:  # the copy below would double the memory of a large value
        end = offset + size_bytes
        starts = range(offset, end, _COPIED_BYTES_MAX)
        is_cached = all(read_cached(fd, min(_COPIED_BYTES_MAX, end - at), at) for at in starts)
        return os.pread(fd, size_bytes, offset) if is_cached else None
    buffer = bytearray(size_bytes)
    try:
        count = os.preadv(fd, (buffer,), offset, os.RWF_NOWAIT)
    except OSError:
        return None
    return b"" + buffer if count == size_bytes else None  # faster than `bytes(buffer)`


def blocks_read() -> int:
    """The number of blocks that this thread, else the process, has read from disks."""
    return thread_usage().ru_inblock


def is_on_fuse(path: Path) -> bool:
    """Whether `path`, which need not exist, is on FUSE or a similar file system. The fallback returns False.

    Another process serves such files, so `blocks_read` does not count their reads.
    """
    if sys.platform == "linux":
        fields = ctypes.create_string_buffer(_STATFS_BYTES)
        for each in (path, *path.parents):
            if _libc().statfs(bytes(each), fields) == 0:
                return ctypes.c_ulong.from_buffer(fields).value in _FUSE_TYPES
    return False


def prefetch(fd: int, offset: int, size_bytes: int) -> None:
    """Asks the kernel to read part of a file into the page cache. The fallback does nothing."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, offset, size_bytes, os.POSIX_FADV_WILLNEED)


def evict(fd: int) -> None:
    """Asks the kernel to drop a file's clean pages, so that they are read from the disk. The fallback does nothing."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def read_without_caching(fd: int, size_bytes: int, offset: int) -> bytes | None:
    """Works like `os.pread`, but the kernel then drops the pages that this read has added to the page cache.

    Pages that were cached before stay, so a scan neither displaces the working set nor drops it. It returns None after
    an error, as when the kernel or the file system does not support RWF_DONTCACHE.
    """
    if sys.platform != "linux":
        return None
    buffer = io.BytesIO(bytes(size_bytes))  # unlike a bytearray, it becomes bytes without a copy
    try:
        with buffer.getbuffer() as view:
            count = os.preadv(fd, (view,), offset, _RWF_DONTCACHE)
    except (OSError, NotImplementedError):
        return None
    buffer.truncate(count)
    return buffer.getvalue()


def start_writeback(fd: int, offset: int, size_bytes: int) -> None:
    """Asks the kernel to start writing part of a file to the disk, without waiting. The fallback does nothing.

    It makes nothing durable, and leaves any error for the next sync to report.
    """
    with suppress(OSError, AttributeError):
        _libc().sync_file_range(fd, ctypes.c_int64(offset), ctypes.c_int64(size_bytes), _SYNC_FILE_RANGE_WRITE)


def data_ranges(fd: int, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yields the parts of a file between `start` and `end` that are not holes, so that callers need not read holes.

    The fallback yields the whole range. It is used on every system but Linux, because crash recovery must not skip data
    and SEEK_DATA is not specified identically everywhere.
    """
    if sys.platform == "linux":
        try:
            while start < end and (data_start := os.lseek(fd, start, os.SEEK_DATA)) < end:
                start = os.lseek(fd, data_start, os.SEEK_HOLE)
                yield data_start, min(start, end)
        except OSError as error:
            if error.errno == errno.ENXIO:  # the rest of the file is a hole; otherwise holes are not supported
                return
        else:
            return
    if start < end:
        yield start, end


def is_open_elsewhere(fd: int) -> bool:
    """Whether the file of `fd` is also open separately, in this or another process. The fallback returns True."""
    try:
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)  # a write lease is granted only to the sole opener
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except (OSError, AttributeError):
        return True
    return False


def path_of(fd: int) -> str | None:
    """The path of an open file, or None without /proc."""
    try:
        return str((PROC / "self/fd" / str(fd)).readlink())
    except OSError:
        return None


def raise_descriptor_limit(requested: int) -> int:
    """Raises the soft limit on open files toward `requested`, and returns the limit that is then in force.

    macOS reports no hard limit, yet may refuse a soft limit above OPEN_MAX.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    requested = requested if hard == resource.RLIM_INFINITY else min(hard, requested)
    for limit in (requested, min(requested, _DARWIN_OPEN_MAX)):
        if soft < limit:
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                soft = limit
    return soft


# -- sockets


def set_keepalive(sock: Any, idle_s: int, interval_s: int, probes: int) -> None:
    """Turns TCP keepalive on. macOS calls TCP_KEEPIDLE TCP_KEEPALIVE; a missing option keeps its system default."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    for name, value in ((idle, idle_s), ("TCP_KEEPINTVL", interval_s), ("TCP_KEEPCNT", probes)):
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def has_hung_up(fd: int) -> bool:
    """Whether a socket's peer has closed its side, even if input is unread. Only Linux sees more than a reset."""
    if fd < 0:
        return False
    poll = select.poll()
    poll.register(fd, getattr(select, "POLLRDHUP", 0))
    return bool(poll.poll(0))


def is_reset(fd: int) -> bool:
    """Whether a socket's peer can no longer receive, even if input is unread."""
    if fd < 0:
        return False
    poll = select.poll()
    poll.register(fd, 0)  # errors and hang-ups are always reported
    return bool(poll.poll(0))


def unacknowledged_bytes(fd: int) -> int:
    """The output in a socket's send queue that its peer has not acknowledged (SIOCOUTQ). The fallback is 0."""
    try:
        queued: int = struct.unpack("i", fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4)))[0]
    except (OSError, ValueError):  # the latter for the descriptor -1
        return 0
    return queued


def cork(sock: Any) -> None:
    """Holds back partial TCP segments, so that the last data and the FIN travel together. The fallback does nothing."""
    with suppress(OSError, AttributeError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)


def since_last_receive_s(sock: Any) -> float:
    """A lower bound for the time since data last reached a TCP socket; 0 for other sockets and without TCP_INFO."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
        since_ms: int = struct.unpack_from("I", info, _TCP_INFO_LAST_DATA_RECV)[0]
    except (OSError, struct.error, AttributeError):
        return 0.0
    return max(0, since_ms - _JIFFY_MS_MAX) / 1000  # the kernel counts in jiffies


def has_listener(port: int) -> bool:
    """Whether any process listens on a TCP port. Without /proc it returns True."""
    rows = _tcp_sockets()
    return not rows or any(_listens_on(row, port) for row in rows)


def tcp_listeners(port: int) -> list[tuple[IPv4Address | IPv6Address, int]]:
    """The address and inode of each socket, of any process, that listens on a TCP port. Empty without /proc."""
    found = []
    for row in _tcp_sockets():
        if _listens_on(row, port):
            words = bytes.fromhex(row[1].partition(":")[0])  # 32-bit words in host byte order
            count = len(words) // 4
            found.append((ip_address(struct.pack(f"={count}I", *struct.unpack(f">{count}I", words))), int(row[9])))
    return found


def may_listen_on(pid: int, port: int) -> bool:
    """Whether process `pid` listens on a TCP port. It returns True if /proc does not show the process's sockets."""
    sockets = set()
    try:
        for descriptor in (PROC / str(pid) / "fd").iterdir():
            with suppress(FileNotFoundError):  # it was closed meanwhile
                sockets.add(str(descriptor.readlink()))
    except OSError:
        return True
    return any(f"socket:[{inode}]" in sockets for _, inode in tcp_listeners(port))


def _tcp_sockets() -> list[list[str]]:
    """The rows of /proc/net/tcp and tcp6, split into columns."""
    try:
        tables = [file.read_text() for file in (PROC / "self/net").glob("tcp*")]
    except OSError:
        return []
    return [row.split() for table in tables for row in table.splitlines()[1:]]


def _listens_on(row: list[str], port: int) -> bool:
    return row[3] == _TCP_LISTEN and int(row[1].rpartition(":")[2], 16) == port


# -- processes and memory


def allowed_cpus() -> int:
    """The number of CPUs in this process's affinity mask. The fallback is the number of CPUs of the machine."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def command_line(pid: int) -> list[str] | None:
    """The arguments of a process, or None if /proc does not show them."""
    try:
        return os.fsdecode((PROC / str(pid) / "cmdline").read_bytes()).removesuffix("\0").split("\0")
    except OSError:
        return None


def rewrite_command_line(rewrite: Callable[[list[str]], list[str]]) -> None:
    """Replaces this process's arguments in the process list with `rewrite(arguments)`, which must keep their length.

    The fallback does nothing.
    """
    with suppress(OSError, IndexError):
        before = (PROC / "self/cmdline").read_bytes()
        after = os.fsencode("\0".join(rewrite(os.fsdecode(before).split("\0"))))
        if after != before and len(after) == len(before):
            start = int((PROC / "self/stat").read_bytes().rpartition(b")")[2].split()[_STAT_ARG_START])
            with (PROC / "self/mem").open("r+b", buffering=0) as memory:
                memory.seek(start)
                memory.write(after)


def thread_usage() -> resource.struct_rusage:
    """The resource usage of the calling thread. The fallback is that of the whole process."""
    return resource.getrusage(getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF))


def peak_resident_bytes() -> int:
    """The largest resident set size that this process has had."""
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def resident_bytes() -> tuple[int, int]:
    """The resident set size of this process, and the file-backed part of it. Without /proc: the peak size and zero."""
    try:
        with open(f"{PROC}/self/statm", "rb", buffering=0) as file:  # each INFO reads it, and `Path` is slow
            words = file.read().split()
    except OSError:
        return peak_resident_bytes(), 0
    page_bytes = resource.getpagesize()
    return int(words[1]) * page_bytes, int(words[2]) * page_bytes


def keep_heap() -> None:
    """Makes the C allocator keep up to 32 MiB of freed memory (glibc's mallopt). The fallback does nothing.

    By default it may return memory at once, so that each large request or reply faults its pages in again.
    """
    with suppress(OSError, AttributeError):
        _libc().mallopt(_M_MMAP_THRESHOLD, _KEPT_BLOCK_BYTES)
        _libc().mallopt(_M_TRIM_THRESHOLD, _KEPT_HEAP_BYTES)


def trim_heap() -> None:
    """Returns the C allocator's free memory to the system (glibc's malloc_trim). The fallback does nothing.

    It takes 0.1 to 0.2 ms per MiB and blocks large allocations meanwhile, so call it on a thread when the node is idle.
    """
    with suppress(OSError, AttributeError):
        _libc().malloc_trim(0)


def prefer_for_oom_kill() -> None:
    """Makes this process the kernel's first choice when memory runs out. The fallback does nothing."""
    with suppress(OSError):
        (PROC / "self/oom_score_adj").write_text("1000")


@contextmanager
def creating_files_as(uid: int, gid: int) -> Iterator[None]:
    """Makes a thread of root, and the threads that it starts, write files as another user. The fallback does nothing.

    The thread can still read everything, such as this program and the path to that user's files. In a container without
    CAP_DAC_READ_SEARCH, that takes CAP_DAC_OVERRIDE, so it can also write everything. Without CAP_SETUID it stays root.
    """
    if sys.platform != "linux":
        yield
        return
    libc = _libc()
    old_gid, old_uid = libc.setfsgid(gid), libc.setfsuid(uid)  # this clears the effective file capabilities
    try:
        header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)
        sets = (ctypes.c_uint32 * 6)()  # effective, permitted and inheritable, of the low and then the high bits
        if libc.capget(header, sets) == 0:
            sets[0] |= sets[1] & _CAP_DAC_READ_SEARCH or sets[1] & _CAP_DAC_OVERRIDE
            libc.capset(header, sets)
        yield
    finally:
        libc.setfsuid(old_uid)
        libc.setfsgid(old_gid)


def disable_huge_pages() -> None:
    """Turns transparent huge pages off for this process and its children. The fallback does nothing."""
    with suppress(OSError, AttributeError):
        _libc().prctl(_PR_SET_THP_DISABLE, 1, 0, 0, 0)
