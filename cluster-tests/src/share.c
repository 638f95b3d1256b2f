// Preloaded into the program, makes the files below $SHARE behave like those of a network share. With
// $SHARE_LACKS_DIRECTORY_CALLS a directory can be neither synced nor locked. While the file $SHARE.over-quota exists,
// writes at an offset exceed a quota. The file $SHARE.refuse-once holds a pattern for "CALL PATH". The first call that
// matches it exceeds a quota too, and removes that file.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

// The result is valid until this thread's next call.
static const char *path_of(int fd) {
    static _Thread_local char path[PATH_MAX];
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    path[length < 0 ? 0 : length] = 0;
    return path;
}

static int is_shared(int fd) {
    const char *path = path_of(fd);
    return strstr(path, getenv("SHARE")) == path;
}

static int is_refused_once(const char *call, const char *path) {
    char flag[PATH_MAX], subject[PATH_MAX], pattern[256] = {0};
    snprintf(flag, sizeof flag, "%s.refuse-once", getenv("SHARE"));
    snprintf(subject, sizeof subject, "%s %s", call, path);
    int fd = open(flag, O_RDONLY | O_CLOEXEC);
    if (fd < 0) return 0;
    int matches = read(fd, pattern, sizeof pattern - 1) > 0 && !fnmatch(pattern, subject, 0);
    close(fd);
    return matches && !unlinkat(AT_FDCWD, flag, 0);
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
    int is_refused = (!access(flag, F_OK) && is_shared(fd)) || is_refused_once("write", path_of(fd));
    return is_refused ? fail(EDQUOT) : syscall(SYS_pwrite64, fd, bytes, count, at);
}

int ftruncate64(int fd, off64_t length) {
    return is_refused_once("truncate", path_of(fd)) ? fail(EDQUOT) : syscall(SYS_ftruncate, fd, length);
}

int rename(const char *from, const char *to) {
    return is_refused_once("rename", from) ? fail(EDQUOT) : renameat(AT_FDCWD, from, AT_FDCWD, to);
}

int unlink(const char *path) { return is_refused_once("remove", path) ? fail(EDQUOT) : unlinkat(AT_FDCWD, path, 0); }
