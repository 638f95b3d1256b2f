// Bad sectors for one process, loaded with LD_PRELOAD. A file's attribute `user.bad_sector` holds
// the offset of 4 KiB that cannot be read, so the fault follows the file through links and renames.
// A read that fails sets the attribute `user.bad_sector_hit`.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/xattr.h>
#include <unistd.h>

enum { SECTOR_BYTES = 4096, AT_POSITION = -1 };

static bool fails(int file, size_t bytes, off64_t from) {
    int before = errno;
    int64_t bad;
    bool has_one = fgetxattr(file, "user.bad_sector", &bad, sizeof bad) == sizeof bad;
    errno = before;
    if (!has_one) return false;

    if (from == AT_POSITION) from = lseek64(file, 0, SEEK_CUR);
    if (from >= bad + SECTOR_BYTES || from + (off64_t)bytes <= bad) return false;

    fsetxattr(file, "user.bad_sector_hit", "1", 1, 0);
    errno = EIO;
    return true;
}

ssize_t read(int file, void *to, size_t bytes) {
    static ssize_t (*_Atomic real)(int, void *, size_t);
    if (real == NULL) real = dlsym(RTLD_NEXT, "read");
    return fails(file, bytes, AT_POSITION) ? -1 : real(file, to, bytes);
}

ssize_t pread64(int file, void *to, size_t bytes, off64_t from) {
    static ssize_t (*_Atomic real)(int, void *, size_t, off64_t);
    if (real == NULL) real = dlsym(RTLD_NEXT, "pread64");
    return fails(file, bytes, from) ? -1 : real(file, to, bytes, from);
}

ssize_t pread(int file, void *to, size_t bytes, off_t from) { return pread64(file, to, bytes, from); }
