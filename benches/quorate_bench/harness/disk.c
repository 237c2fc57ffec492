/* A library for LD_PRELOAD that gives a node a sick disk.
 *
 * Invariant: the disk is well until the file "disk-fault" in the working directory names a fault, which then lasts until the process
 * ends. The file "disk-fault-met" appears when the node first meets the fault. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static atomic_int sync_ms, sync_error;

static void met(void) { close(open("disk-fault-met", O_CREAT | O_WRONLY, 0600)); }

static int fail(void) {
    met();
    errno = sync_error;
    return -1;
}

static int flush(long call, int fd) {
    if (sync_error) return fail();
    if (sync_ms) {
        met();
        struct timespec left = {sync_ms / 1000, sync_ms % 1000 * 1000000L};
        while (nanosleep(&left, &left)) {}
    }
    return syscall(call, fd);
}

int fsync(int fd) { return flush(SYS_fsync, fd); }
int fdatasync(int fd) { return flush(SYS_fdatasync, fd); }

/* With EROFS, writes to files fail too. The log counts as being on another disk. */
static int is_read_only(int fd) {
    struct stat file;
    return sync_error == EROFS && fd > STDERR_FILENO && !fstat(fd, &file) && S_ISREG(file.st_mode);
}

ssize_t write(int fd, const void *bytes, size_t count) { return is_read_only(fd) ? fail() : syscall(SYS_write, fd, bytes, count); }
ssize_t writev(int fd, const struct iovec *parts, int count) { return is_read_only(fd) ? fail() : syscall(SYS_writev, fd, parts, count); }
ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t at) {
    return is_read_only(fd) ? fail() : syscall(SYS_pwrite64, fd, bytes, count, at);
}
ssize_t pwrite(int fd, const void *bytes, size_t count, off_t at) { return pwrite64(fd, bytes, count, at); }

static void wait_for_page(int number) {
    (void)number;
    met();
    for (;;) pause();
}

/* Shard files are mapped. A thread that touches one waits for ever, as it does for a page that the disk does not deliver. */
static void hang_reads(void) {
    signal(SIGSEGV, wait_for_page);
    for (FILE *maps; (maps = fopen("/proc/self/maps", "r")); usleep(500000)) {
        char line[4400];
        unsigned long from, to;
        while (fgets(line, sizeof line, maps))
            if (strstr(line, "/shards/") && strstr(line, "data.mdb") && sscanf(line, "%lx-%lx", &from, &to) == 2)
                mprotect((void *)from, to - from, PROT_NONE);
        fclose(maps);
    }
}

static void *await_fault(void *unused) {
    char kind[16];
    int value, found = 0;
    while (found != 2) {
        usleep(100000);
        FILE *file = fopen("disk-fault", "r");
        if (!file) continue;
        found = fscanf(file, "%15s %d", kind, &value);
        fclose(file);
    }
    if (!strcmp(kind, "sync-ms")) sync_ms = value;
    if (!strcmp(kind, "error")) sync_error = value;
    if (!strcmp(kind, "reads-hang")) hang_reads();
    return unused;
}

__attribute__((constructor)) static void begin(void) {
    pthread_t thread;
    pthread_create(&thread, NULL, await_fault, NULL);
}
