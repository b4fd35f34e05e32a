/* Preloaded (LD_PRELOAD), it makes RocksDB's reads of the unreadable blocks of tests/support/damage.py fail with EIO. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define BLOCK_BYTES 4096
static const char MARK[] = "\247BadBlk\236";

static int is_unreadable(int fd, size_t size, off_t at)
{
    char block[BLOCK_BYTES];
    for (off_t start = at - at % BLOCK_BYTES; start < at + (off_t)size; start += BLOCK_BYTES) {
        long length = syscall(SYS_pread64, fd, block, sizeof block, start);
        if (length <= 0)
            return 0;
        if (memmem(block, length, MARK, sizeof MARK - 1)) {
            errno = EIO;
            return 1;
        }
    }
    return 0;
}

ssize_t pread(int fd, void *data, size_t size, off_t at)
{
    return is_unreadable(fd, size, at) ? -1 : syscall(SYS_pread64, fd, data, size, at);
}

ssize_t pread64(int fd, void *data, size_t size, off64_t at) { return pread(fd, data, size, at); }

ssize_t preadv64v2(int fd, const struct iovec *parts, int count, off64_t at, int flags)
{
    return is_unreadable(fd, parts[0].iov_len, at) ? -1 : syscall(SYS_preadv2, fd, parts, count, at, 0L, flags);
}

#undef fread_unlocked
size_t fread_unlocked(void *data, size_t size, size_t count, FILE *file)
{
    return is_unreadable(fileno(file), size * count, ftello(file)) ? 0 : fread(data, size, count, file);
}
