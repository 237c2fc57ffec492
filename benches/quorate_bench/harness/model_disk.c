/* Serves a disk image as one FUSE file, with the latency and the limits of a cloud volume.
 *
 * Usage: model_disk IMAGE FILE CONTROL. FILE is the mount point, and CONTROL holds a `struct control`, which the benchmark maps too.
 *
 * Invariants: the image never changes, because writes go to a private copy of its pages. Its data is locked in memory, so the real
 * disk adds no time. Reads and writes share both limits, and are answered in the order of their arrival. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL
#define PAGE_BYTES 4096
#define MAX_REQUEST_BYTES (1 << 20)
/* The kernel sends no more requests at once than the loop device's queue holds, which is far fewer. */
#define QUEUE_LENGTH 4096

/* `block_device.py` has the same fields in the same order. A limit of 0 is none. */
struct control {
    int64_t latency_ns, requests_per_s, bytes_per_s;
    /* The longest chain of reads of which each began after the one before had ended. */
    int64_t waits;
    /* The time during which at least one request was waiting. */
    int64_t busy_ns;
};

struct request {
    uint64_t unique, offset;
    uint32_t size, opcode;
    int64_t due_ns, chain;
};

static volatile struct control *control;
static char *image;
static off_t image_bytes;
static int fuse;
static struct request queue[QUEUE_LENGTH];
static uint64_t arrived, answered;

static void require(int holds, const char *step) {
    if (!holds) {
        perror(step);
        exit(1);
    }
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

static int64_t later(int64_t one, int64_t other) { return one > other ? one : other; }

static void reply(uint64_t unique, int error, void *body, size_t length) {
    struct fuse_out_header header = {.len = sizeof header + length, .error = -error, .unique = unique};
    struct iovec parts[] = {{&header, sizeof header}, {body, length}};
    /* ENOENT means that the request was interrupted. */
    require(writev(fuse, parts, 2) >= 0 || errno == ENOENT, "answering the kernel");
}

/* Each limit is a leaky bucket without a burst. A request ends when it has passed both, and not before its latency is over. */
static void enqueue(const struct fuse_in_header *header, uint64_t offset, uint32_t size) {
    static int64_t requests_free_ns, bytes_free_ns, idle_from_ns;
    int64_t now = now_ns(), requests_per_s = control->requests_per_s, bytes_per_s = control->bytes_per_s;

    requests_free_ns = later(requests_free_ns, now) + (requests_per_s ? SECOND_NS / requests_per_s : 0);
    bytes_free_ns = later(bytes_free_ns, now) + (bytes_per_s ? size * SECOND_NS / bytes_per_s : 0);
    int64_t due = later(later(now + control->latency_ns, idle_from_ns), later(requests_free_ns, bytes_free_ns));

    control->busy_ns += due - later(now, idle_from_ns);
    idle_from_ns = due;

    require(arrived - answered < QUEUE_LENGTH && offset + size <= (uint64_t)image_bytes, "queueing a request");
    queue[arrived++ % QUEUE_LENGTH] = (struct request){header->unique, offset, size, header->opcode, due, control->waits + 1};
}

static void answer_oldest(void) {
    struct request *request = &queue[answered++ % QUEUE_LENGTH];
    if (request->opcode == FUSE_READ) {
        control->waits = later(control->waits, request->chain);
        reply(request->unique, 0, image + request->offset, request->size);
    } else {
        struct fuse_write_out written = {.size = request->size};
        reply(request->unique, 0, &written, sizeof written);
    }
}

static void receive(void) {
    static uint64_t buffer[(MAX_REQUEST_BYTES + PAGE_BYTES) / sizeof(uint64_t)];
    if (read(fuse, buffer, sizeof buffer) < 0) {
        if (errno == ENODEV) exit(0);
        require(errno == EAGAIN || errno == EINTR || errno == ENOENT, "reading a request");
        return;
    }

    const struct fuse_in_header *header = (void *)buffer;
    const struct fuse_read_in *reading = (void *)(header + 1);
    const struct fuse_write_in *writing = (void *)(header + 1);

    switch (header->opcode) {
    case FUSE_READ:
        enqueue(header, reading->offset, reading->size);
        break;
    case FUSE_WRITE:
        enqueue(header, writing->offset, writing->size);
        memcpy(image + writing->offset, writing + 1, writing->size);
        break;
    case FUSE_INIT: {
        struct fuse_init_out features = {
            .major = 7,
            .minor = 31,
            .flags = FUSE_ASYNC_READ | FUSE_BIG_WRITES | FUSE_ASYNC_DIO | FUSE_MAX_PAGES,
            .max_background = QUEUE_LENGTH / 2,
            .congestion_threshold = QUEUE_LENGTH / 2,
            .max_write = MAX_REQUEST_BYTES,
            .max_pages = MAX_REQUEST_BYTES / PAGE_BYTES,
        };
        reply(header->unique, 0, &features, sizeof features);
        break;
    }
    case FUSE_GETATTR: {
        struct fuse_attr file = {.ino = 1, .size = image_bytes, .mode = S_IFREG | 0600, .nlink = 1, .blksize = PAGE_BYTES};
        struct fuse_attr_out attributes = {.attr_valid = 86400, .attr = file};
        reply(header->unique, 0, &attributes, sizeof attributes);
        break;
    }
    case FUSE_OPEN: {
        struct fuse_open_out opened = {.open_flags = FOPEN_DIRECT_IO};
        reply(header->unique, 0, &opened, sizeof opened);
        break;
    }
    case FUSE_FORGET:
    case FUSE_INTERRUPT:
        break;
    default:
        /* This includes syncs, which then cost nothing: a cloud volume has no volatile cache. */
        reply(header->unique, ENOSYS, NULL, 0);
    }
}

static void map_image(const char *path) {
    int file = open(path, O_RDONLY);
    require(file >= 0, path);
    image_bytes = lseek(file, 0, SEEK_END);
    image = mmap(NULL, image_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_NORESERVE, file, 0);
    /* Locking the writable map would copy its pages. */
    char *shared = mmap(NULL, image_bytes, PROT_READ, MAP_SHARED, file, 0);
    require(image != MAP_FAILED && shared != MAP_FAILED, "mapping the image");

    for (off_t start = lseek(file, 0, SEEK_DATA), end; start >= 0; start = lseek(file, end, SEEK_DATA)) {
        end = lseek(file, start, SEEK_HOLE);
        require(mlock(shared + start, end - start) == 0, "locking the image in memory");
    }
    /* A first write to a hole would otherwise stop the disk while the kernel fills megabytes around it. */
    madvise(image, image_bytes, MADV_RANDOM);
}

int main(int count, char **arguments) {
    if (count != 4) {
        fputs("usage: model_disk IMAGE FILE CONTROL\n", stderr);
        return 2;
    }
    /* Ctrl-C reaches the whole process group, but the file system must be unmounted before its disk ends. */
    signal(SIGINT, SIG_IGN);
    map_image(arguments[1]);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, open(arguments[3], O_RDWR), 0);
    require(control != MAP_FAILED, arguments[3]);

    char options[80];
    fuse = open("/dev/fuse", O_RDWR | O_NONBLOCK);
    require(fuse >= 0, "/dev/fuse");
    snprintf(options, sizeof options, "fd=%d,rootmode=100600,user_id=0,group_id=0", fuse);
    require(mount("model-disk", arguments[2], "fuse", 0, options) == 0, "mounting FUSE");

    /* A disk does not wait for a core. */
    if (sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1}) != 0) {
        perror("no real-time priority, so a busy machine slows the model disk down");
        prctl(PR_SET_TIMERSLACK, 1);
    }
    puts("ready");
    fflush(stdout);

    for (;;) {
        int is_idle = answered == arrived;
        int64_t left = is_idle ? 0 : later(0, queue[answered % QUEUE_LENGTH].due_ns - now_ns());
        if (!is_idle && left == 0) {
            answer_oldest();
            continue;
        }

        struct pollfd kernel = {.fd = fuse, .events = POLLIN};
        struct timespec timeout = {left / SECOND_NS, left % SECOND_NS};
        if (ppoll(&kernel, 1, is_idle ? NULL : &timeout, NULL) > 0) receive();
    }
}
