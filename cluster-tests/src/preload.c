// Slow syncs and a wrong wall clock for one process, loaded with LD_PRELOAD. Both are read from the directory $DOS_TEST_FAULTS while
// the process runs: `sync_ms` delays each sync, and `clock_s` is added to the wall clock. A missing file means 0.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long setting(const char *name) {
    const char *dir = getenv("DOS_TEST_FAULTS");
    if (dir == NULL) return 0;
    char path[PATH_MAX], text[32] = {0};
    snprintf(path, sizeof path, "%s/%s", dir, name);
    int before = errno, file = open(path, O_RDONLY | O_CLOEXEC);
    long value = file >= 0 && syscall(SYS_read, file, text, sizeof text - 1) > 0 ? atol(text) : 0;
    if (file >= 0) close(file);
    errno = before;
    return value;
}

// Counts a call by the length of a file, if the test has created that file.
static void count(const char *name) {
    const char *dir = getenv("DOS_TEST_FAULTS");
    if (dir == NULL) return;
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    int before = errno, file = open(path, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (file >= 0) {
        syscall(SYS_write, file, ".", 1);
        close(file);
    }
    errno = before;
}

// Syncs below the directory `state/` wait while `state_hangs` is set, as if it had a disk of its own.
static void hang_in_state(int file) {
    if (setting("state_hangs") == 0) return;
    char link[32], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0 || strstr(path, "/state/") == NULL) return;

    count("hung_syncs");
    while (setting("state_hangs") != 0) usleep(20000);
}

static int slowly(long call, int file) {
    count("syncs");
    hang_in_state(file);
    long ms = setting("sync_ms");
    struct timespec left = {ms / 1000, ms % 1000 * 1000000};
    while (ms > 0 && nanosleep(&left, &left) != 0) {}
    return (int)syscall(call, file);
}

int fsync(int file) { return slowly(SYS_fsync, file); }

int fdatasync(int file) { return slowly(SYS_fdatasync, file); }

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*_Atomic real)(clockid_t, struct timespec *);
    if (real == NULL) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, now);
    if (result == 0 && clock == CLOCK_REALTIME) now->tv_sec += setting("clock_s");
    return result;
}

// A bad sector: reads fail that include the byte `bad_offset` of the file `bad_inode`.
static int is_bad(int file, size_t bytes, off64_t at) {
    long inode = setting("bad_inode");
    struct stat found;
    if (inode == 0 || fstat(file, &found) != 0 || (long)found.st_ino != inode || found.st_size == 0) return 0;

    long bad = setting("bad_offset");
    if (at < 0) at = lseek(file, 0, SEEK_CUR);
    if (at > bad || (size_t)(bad - at) >= bytes) return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int file, void *buffer, size_t bytes) {
    return is_bad(file, bytes, -1) ? -1 : syscall(SYS_read, file, buffer, bytes);
}

// Reads of the file `held_inode` wait until that setting is removed.
static void hold(int file) {
    long inode = setting("held_inode");
    struct stat found;
    if (inode == 0 || fstat(file, &found) != 0 || (long)found.st_ino != inode) return;

    count("held_reads");
    while (setting("held_inode") != 0) usleep(20000);
}

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t at) {
    hold(file);
    return is_bad(file, bytes, at) ? -1 : syscall(SYS_pread64, file, buffer, bytes, at);
}

// RocksDB calls it by this name.
ssize_t pread(int file, void *buffer, size_t bytes, off_t at) {
    return pread64(file, buffer, bytes, at);
}
