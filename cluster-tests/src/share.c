// Preloaded into the program, makes the files below $SHARE behave like those of a network share. With
// $SHARE_LACKS_DIRECTORY_CALLS a directory can be neither synced nor locked. While the file $SHARE.over-quota exists,
// writes at an offset exceed a quota.
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_shared(int fd) {
    char link[64], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, getenv("SHARE")) == path;
}

static int is_shared_directory(int fd) {
    struct stat found;
    return getenv("SHARE_LACKS_DIRECTORY_CALLS") && is_shared(fd) && !fstat(fd, &found) && S_ISDIR(found.st_mode);
}

static int fail(int error) {
    errno = error;
    return -1;
}

int fsync(int fd) { return is_shared_directory(fd) ? fail(EINVAL) : syscall(SYS_fsync, fd); }

int flock(int fd, int how) { return is_shared_directory(fd) ? fail(EBADF) : syscall(SYS_flock, fd, how); }

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t at) {
    char flag[PATH_MAX];
    snprintf(flag, sizeof flag, "%s.over-quota", getenv("SHARE"));
    return !access(flag, F_OK) && is_shared(fd) ? fail(EDQUOT) : syscall(SYS_pwrite64, fd, bytes, count, at);
}
