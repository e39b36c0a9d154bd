/* Preloaded by fault_tests.rs. Counts the writes, syncs and renames below $FAULT_DIR. Call number
   $FAULT_FAIL fails, and the process dies before rename number $FAULT_DIE after it. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int fails(const char *call, const char *path) {
    static _Atomic int count, renames;
    if (!strstr(path, getenv("FAULT_DIR"))) return 0;
    int number = ++count;
    int is_later_rename = number > atoi(getenv("FAULT_FAIL")) && !strcmp(call, "rename");
    if (is_later_rename && ++renames == atoi(getenv("FAULT_DIE"))) _exit(0);
    if (number != atoi(getenv("FAULT_FAIL"))) return 0;
    dprintf(2, "injected %s %s\n", call, path);
    errno = EIO;
    return 1;
}

static int fails_on(const char *call, int file) {
    char link[40], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && fails(call, path);
}

#define REAL(call) ((__typeof__(&call))dlsym(RTLD_NEXT, #call))

ssize_t write(int file, const void *bytes, size_t length) {
    return fails_on("write", file) ? -1 : REAL(write)(file, bytes, length);
}

ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t at) {
    return fails_on("write", file) ? -1 : REAL(pwrite64)(file, bytes, length, at);
}

int fsync(int file) { return fails_on("sync", file) ? -1 : 0; }

int fdatasync(int file) { return fails_on("sync", file) ? -1 : 0; }

int rename(const char *from, const char *to) {
    return fails("rename", to) ? -1 : REAL(rename)(from, to);
}
