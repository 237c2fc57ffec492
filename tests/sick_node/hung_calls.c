/* A preloaded library that lets calls hang while a file exists in the directory $HANG: syncs for "syncs", and writes to
   standard error for "log". It creates "hung" there once a call hangs. */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static void hang(const char *name) {
    char wish[4096], proof[4096];
    snprintf(wish, sizeof wish, "%s/%s", getenv("HANG"), name);
    snprintf(proof, sizeof proof, "%s/hung", getenv("HANG"));
    while (!access(wish, F_OK)) {
        mkdir(proof, 0700);
        usleep(100000);
    }
}

int fsync(int fd) {
    hang("syncs");
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    hang("syncs");
    return syscall(SYS_fdatasync, fd);
}

ssize_t write(int fd, const void *bytes, size_t length) {
    if (fd == 2) hang("log");
    return syscall(SYS_write, fd, bytes, length);
}
