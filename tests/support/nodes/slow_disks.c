/* Preloaded by slow_disks.py: logs each sync, and delays it as FOLDER/rule says. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

#define STEP_US 50000 /* a waiting sync notices a new rule this soon */

/* The rule is a symbolic link to "MICROSECONDS PATTERN", so one call reads it whole. */
static long delay_us(const char *path) {
    char rule[PATH_MAX] = "", *pattern;
    if (readlink(FOLDER "/rule", rule, sizeof rule - 1) < 0) return 0;
    long delay = strtol(rule, &pattern, 10);
    return fnmatch(pattern + 1, path, 0) ? 0 : delay;
}

static int sync_slowly(long call, int descriptor) {
    char link[40], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    if (readlink(link, path, sizeof path - 1) < 0) return syscall(call, descriptor);

    int log = open(FOLDER "/syncs", O_WRONLY | O_APPEND | O_CLOEXEC);
    if (log >= 0) {
        dprintf(log, "%s\n", path);
        close(log);
    }

    for (long waited = 0, left; (left = delay_us(path) - waited) > 0; waited += STEP_US)
        usleep(left < STEP_US ? left : STEP_US);
    return 0;
}

int fsync(int descriptor) { return sync_slowly(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return sync_slowly(SYS_fdatasync, descriptor); }
int syncfs(int descriptor) { return sync_slowly(SYS_syncfs, descriptor); }
