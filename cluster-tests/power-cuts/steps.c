// Interrupts a process at a chosen step. Loaded with LD_PRELOAD.
//
// A step is a call that changes or syncs something below $STEPS_DIR. Its kind is the call and the
// path with `#` for each number, such as "fsync /data/state/db-#". Each step is appended to the
// file $STEPS_TRACE. The process is killed just before step number $STEPS_NTH of kind $STEPS_KIND.
// With $STEPS_EIO that call fails instead, and reads count as steps too.
//
// $STEPS_PLANT plants the bug `reused-file-not-synced` into a build without planted bugs: a file
// that was linked into an incoming snapshot is not synced.

#define _GNU_SOURCE
#include <ctype.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(call) ((__typeof__(&call))dlsym(RTLD_NEXT, #call))
#define PATH_BYTES (2 * PATH_MAX)
#define REUSED_MAX 1024

static _Atomic ino_t reused[REUSED_MAX];
static _Atomic unsigned reused_count;

static void find_path(int file, char *path) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, PATH_MAX);
    path[length < 0 ? 0 : length] = 0;
}

// Copies a path, and replaces each decimal or hexadecimal number by `#`.
static void mask_numbers(const char *path, char *masked) {
    for (int is_in_word = 0; *path;) {
        size_t digits = is_in_word ? 0 : strspn(path, "0123456789abcdef");
        if (strcspn(path, "0123456789") < digits && !isalnum(path[digits])) {
            *masked++ = '#';
            path += digits;
        } else {
            is_in_word = isalnum(*path);
            *masked++ = *path++;
        }
    }
    *masked = 0;
}

// Records a step. Returns whether the call must fail.
static int step(const char *call, const char *path) {
    static _Atomic long seen;
    const char *dir = getenv("STEPS_DIR");
    if (dir == NULL || strncmp(path, dir, strlen(dir)) != 0) return 0;

    char kind[PATH_BYTES];
    mask_numbers(path + strlen(dir), kind + sprintf(kind, "%s ", call));
    int is_chosen = strcmp(kind, getenv("STEPS_KIND")) == 0 && ++seen == atol(getenv("STEPS_NTH"));

    int trace = open(getenv("STEPS_TRACE"), O_WRONLY | O_APPEND | O_CLOEXEC);
    if (dprintf(trace, "%s\t%s\t%d\n", kind, path, is_chosen) < 0) abort();
    close(trace);

    if (!is_chosen) return 0;
    if (getenv("STEPS_EIO") == NULL) raise(SIGKILL);
    errno = EIO;
    return 1;
}

static int on_file(const char *call, int file) {
    char path[PATH_BYTES];
    find_path(file, path);
    return step(call, path);
}

static int on_name(const char *call, int base, const char *name) {
    char path[PATH_BYTES];
    int dir = openat(base, dirname(strdupa(name)), O_PATH | O_CLOEXEC);
    if (dir < 0) return 0;

    find_path(dir, path);
    close(dir);
    return step(call, strcat(strcat(path, "/"), basename(strdupa(name))));
}

static int is_reused(int file) {
    struct stat found;
    char path[PATH_BYTES];
    find_path(file, path);
    if (strstr(path, "/incoming-") == NULL || fstat(file, &found) != 0) return 0;

    for (int nth = 0; nth < REUSED_MAX; nth++)
        if (reused[nth] == found.st_ino) return 1;
    return 0;
}

int linkat(int from_base, const char *from, int base, const char *to, int flags) {
    struct stat found;
    if (getenv("STEPS_PLANT") && strstr(to, "/incoming-") && fstatat(from_base, from, &found, 0) == 0)
        reused[reused_count++ % REUSED_MAX] = found.st_ino;
    return on_name("link", base, to) ? -1 : REAL(linkat)(from_base, from, base, to, flags);
}

int link(const char *from, const char *to) { return linkat(AT_FDCWD, from, AT_FDCWD, to, 0); }

int fsync(int file) {
    if (is_reused(file)) return 0;
    return on_file("fsync", file) ? -1 : REAL(fsync)(file);
}

int fdatasync(int file) { return on_file("fsync", file) ? -1 : REAL(fdatasync)(file); }

int rename(const char *from, const char *to) {
    return on_name("rename", AT_FDCWD, to) ? -1 : REAL(rename)(from, to);
}

int unlinkat(int base, const char *name, int flags) {
    if (faccessat(base, name, F_OK, AT_SYMLINK_NOFOLLOW) != 0) return -1;
    return on_name("remove", base, name) ? -1 : REAL(unlinkat)(base, name, flags);
}

int unlink(const char *name) { return unlinkat(AT_FDCWD, name, 0); }

int rmdir(const char *name) { return unlinkat(AT_FDCWD, name, AT_REMOVEDIR); }

int mkdir(const char *name, mode_t mode) {
    return on_name("mkdir", AT_FDCWD, name) ? -1 : REAL(mkdir)(name, mode);
}

ssize_t pwrite64(int file, const void *data, size_t bytes, off64_t at) {
    return on_file("write", file) ? -1 : REAL(pwrite64)(file, data, bytes, at);
}

ssize_t pread64(int file, void *data, size_t bytes, off64_t at) {
    return getenv("STEPS_EIO") && on_file("read", file) ? -1 : REAL(pread64)(file, data, bytes, at);
}
