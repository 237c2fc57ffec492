/* A load generator for Valkey, NATS JetStream and etcd, in which each caller always has one call in progress.
 *
 *     callers valkey|nats|etcd PORT CALLERS ROWS_IN_A_CALL ROW
 *
 * It runs until SIGALRM, and then waits for the calls in progress. It prints each call as a line of pgbench's transaction log.
 *
 * Invariant: a call is printed only after the server has acknowledged it, and any refusal ends the program with an error. One thread
 * does all work, and the calls that are ready on a connection share one system call, so the client adds little to a peer's cost. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { MAX_CALLERS = 1024, MAX_ROWS = 100, MAX_ROW_BYTES = 400, INPUT_BYTES = 1 << 16, OUTPUT_BYTES = 1 << 20 };

struct connection {
    int socket;
    /* The bytes that were received and not yet parsed. */
    size_t length;
    char input[INPUT_BYTES];
};

struct protocol {
    const char *name;
    bool shares_connection;
    /* Queues the first bytes of a connection. */
    void (*greet)(void);
    /* Queues a call, or returns false if flow control does not allow it yet. */
    bool (*request)(int caller);
    /* Handles the first message of the input, and returns its length, or 0 if it is incomplete. */
    size_t (*parse)(int connection, const char *input, size_t length);
};

static int callers, rows;
static const char *row;
static size_t row_bytes;

static struct connection connections[MAX_CALLERS];
static char output[OUTPUT_BYTES];
static size_t output_bytes;

/* The callers whose next call is not yet sent, in a ring. */
static int ready[MAX_CALLERS], first_ready, ready_count;
static int64_t began_us[MAX_CALLERS];
static int in_progress;
static volatile sig_atomic_t is_ending;

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return now.tv_sec * INT64_C(1000000) + now.tv_nsec / 1000;
}

static void put(const void *bytes, size_t length) {
    if (output_bytes + length > OUTPUT_BYTES) errx(1, "the calls in progress exceed %d bytes", OUTPUT_BYTES);

    memcpy(output + output_bytes, bytes, length);
    output_bytes += length;
}

static void put_text(const char *text) { put(text, strlen(text)); }

static void put_byte(uint8_t byte) { put(&byte, 1); }

static void flush(int connection) {
    for (size_t sent = 0; sent < output_bytes;) {
        ssize_t written = write(connections[connection].socket, output + sent, output_bytes - sent);
        if (written < 0 && errno != EINTR) err(1, "cannot send");
        if (written > 0) sent += written;
    }
    output_bytes = 0;
}

static void begin_call(int caller, int64_t now) {
    began_us[caller] = now;
    ready[(first_ready + ready_count) % MAX_CALLERS] = caller;
    ready_count++;
    in_progress++;
}

static void end_call(int caller) {
    int64_t now = now_us();
    printf("%d 0 %ld 0 %ld %ld\n", caller, (long)(now - began_us[caller]), (long)(now / 1000000), (long)(now % 1000000));

    in_progress--;
    if (!is_ending) begin_call(caller, now);
}

/* Returns the length of the first line with its end, or 0 if it is incomplete. */
static size_t line_length(const char *input, size_t length) {
    const char *end = memchr(input, '\n', length);
    return end ? end - input + 1 : 0;
}

/* Valkey: an XADD for each row, and then WAIT. That command blocks its connection, so each caller has its own. */

static char xadd_head[64];

static void valkey_greet(void) {
    snprintf(xadd_head, sizeof xadd_head, "*5\r\n$4\r\nXADD\r\n$4\r\nrows\r\n$1\r\n*\r\n$3\r\nrow\r\n$%zu\r\n", row_bytes);
}

static bool valkey_request(int caller) {
    (void)caller;
    for (int index = 0; index < rows; index++) {
        put_text(xadd_head);
        put(row, row_bytes);
        put_text("\r\n");
    }

    put_text("*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n");
    return true;
}

static size_t valkey_parse(int connection, const char *input, size_t length) {
    size_t line = line_length(input, length);
    if (line == 0) return 0;

    /* Only WAIT answers with an integer, which is the number of replicas that have the rows. */
    if (input[0] == '-' || (input[0] == ':' && input[1] == '0')) errx(1, "Valkey answered %.*s", (int)line, input);
    if (input[0] == ':') end_call(connection);
    return line;
}

/* NATS: a message for each row. A stream keeps their order, so only the last one asks for an acknowledgement. */

static char publish_head[32];

static void nats_greet(void) {
    snprintf(publish_head, sizeof publish_head, "PUB rows %zu\r\n", row_bytes);
    put_text("CONNECT {\"verbose\":false}\r\nSUB ack.* 1\r\n");
}

static bool nats_request(int caller) {
    char last_head[48];
    snprintf(last_head, sizeof last_head, "PUB rows ack.%d %zu\r\n", caller, row_bytes);

    for (int index = 1; index <= rows; index++) {
        put_text(index == rows ? last_head : publish_head);
        put(row, row_bytes);
        put_text("\r\n");
    }
    return true;
}

static size_t nats_parse(int connection, const char *input, size_t length) {
    (void)connection;
    size_t line = line_length(input, length);
    if (line == 0) return 0;

    if (input[0] == '-') errx(1, "NATS answered %.*s", (int)line, input);
    if (strncmp(input, "PING", 4) == 0) put_text("PONG\r\n");
    if (strncmp(input, "MSG ack.", 8) != 0) return line;

    /* An acknowledgement is one line of JSON. */
    const char *body = input + line;
    size_t body_bytes = line_length(body, length - line);
    if (body_bytes == 0) return 0;
    if (memmem(body, body_bytes, "\"error\"", 7)) errx(1, "NATS answered %.*s", (int)body_bytes, body);

    end_call(atoi(input + 8));
    return line + body_bytes;
}

/* etcd: gRPC over HTTP/2, with a Put for one row and a Txn of puts for several. Each row has a new key. */

enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6, GOAWAY = 7, WINDOW_UPDATE = 8 };
enum { END_STREAM = 1, ACK = 1, END_HEADERS = 4 };
enum { FRAME_HEAD_BYTES = 9, MAX_FRAME_BYTES = 16384, FIRST_WINDOW = 65535, KEY_BYTES = 16 };

/* The body of a call. Only its keys change. It always fits into the first window of a stream. */
static char body[FIRST_WINDOW];
static size_t body_bytes, key_offsets[MAX_ROWS];
static uint64_t next_key;

static int64_t send_window = FIRST_WINDOW;
static uint32_t next_stream = 1, streams[MAX_CALLERS];
static bool has_response[MAX_CALLERS];

static void put_u32(uint32_t value) {
    value = htonl(value);
    put(&value, 4);
}

static uint32_t read_u32(const char *bytes) {
    uint32_t value;
    memcpy(&value, bytes, 4);
    return ntohl(value);
}

static void put_frame_head(size_t length, uint8_t type, uint8_t flags, uint32_t stream) {
    put_u32(length << 8 | type);
    put_byte(flags);
    put_u32(stream);
}

/* Begins a field of Protocol Buffers that has a length. The length always takes two bytes. */
static void put_field_head(int number, size_t length) {
    put_byte(number << 3 | 2);
    put_byte(length | 0x80);
    put_byte(length >> 7);
}

static void etcd_make_body(void) {
    const size_t field_head_bytes = 3;
    size_t put_bytes = 2 * field_head_bytes + KEY_BYTES + row_bytes;

    put_byte(0);
    put_u32(rows == 1 ? put_bytes : rows * (2 * field_head_bytes + put_bytes));
    for (int index = 0; index < rows; index++) {
        if (rows > 1) {
            /* These fields are TxnRequest.success and RequestOp.request_put. */
            put_field_head(2, field_head_bytes + put_bytes);
            put_field_head(2, put_bytes);
        }

        put_field_head(1, KEY_BYTES);
        key_offsets[index] = output_bytes;
        put_text("row/____________");
        put_field_head(2, row_bytes);
        put(row, row_bytes);
    }

    body_bytes = output_bytes;
    memcpy(body, output, body_bytes);
    output_bytes = 0;
}

static void etcd_greet(void) {
    etcd_make_body();
    /* etcd stores less than a row in a microsecond, so the keys of an earlier run are all lower. */
    next_key = now_us();

    put_text("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    put_frame_head(0, SETTINGS, 0, 0);
    put_frame_head(4, WINDOW_UPDATE, 0, 0);
    put_u32(INT32_MAX - FIRST_WINDOW);
}

static void etcd_put_headers(uint32_t stream) {
    /* The first request adds the path, the authority and the content type to HPACK's table, and later ones refer to them. */
    static const char first_put[] = "\x83\x86\x44\x14/etcdserverpb.KV/Put\x41\x09localhost\x5f\x10" "application/grpc";
    static const char first_txn[] = "\x83\x86\x44\x14/etcdserverpb.KV/Txn\x41\x09localhost\x5f\x10" "application/grpc";
    const char *headers = "\x83\x86\xc0\xbf\xbe";
    if (stream == 1) headers = rows == 1 ? first_put : first_txn;

    put_frame_head(strlen(headers), HEADERS, END_HEADERS, stream);
    put_text(headers);
}

static bool etcd_request(int caller) {
    if (send_window < (int64_t)body_bytes) return false;
    send_window -= body_bytes;

    for (int index = 0; index < rows; index++) {
        uint64_t key = next_key++;
        for (int digit = KEY_BYTES - 1; digit >= 4; digit--, key >>= 4) body[key_offsets[index] + digit] = "0123456789abcdef"[key & 15];
    }

    uint32_t stream = next_stream;
    next_stream += 2;
    streams[caller] = stream;
    has_response[caller] = false;

    etcd_put_headers(stream);
    for (size_t sent = 0; sent < body_bytes; sent += MAX_FRAME_BYTES) {
        bool is_last = body_bytes - sent <= MAX_FRAME_BYTES;
        size_t length = is_last ? body_bytes - sent : MAX_FRAME_BYTES;
        put_frame_head(length, DATA, is_last ? END_STREAM : 0, stream);
        put(body + sent, length);
    }
    return true;
}

static int caller_of(uint32_t stream) {
    for (int caller = 0; caller < callers; caller++) {
        if (streams[caller] == stream) return caller;
    }
    errx(1, "etcd answered on the unknown stream %u", stream);
}

static size_t etcd_parse(int connection, const char *input, size_t length) {
    (void)connection;
    if (length < FRAME_HEAD_BYTES) return 0;
    size_t payload_bytes = read_u32(input) >> 8;
    if (length < FRAME_HEAD_BYTES + payload_bytes) return 0;

    uint8_t type = input[3];
    uint8_t flags = input[4];
    uint32_t stream = read_u32(input + 5);
    const char *payload = input + FRAME_HEAD_BYTES;

    if (type == DATA) {
        has_response[caller_of(stream)] = true;
    } else if (type == HEADERS && (flags & END_STREAM)) {
        /* A call that fails has trailers, but no response. */
        int caller = caller_of(stream);
        if (!has_response[caller]) errx(1, "etcd refused a call");
        end_call(caller);
    } else if (type == WINDOW_UPDATE && stream == 0) {
        send_window += read_u32(payload);
    } else if (type == SETTINGS && !(flags & ACK)) {
        put_frame_head(0, SETTINGS, ACK, 0);
    } else if (type == PING && !(flags & ACK)) {
        put_frame_head(payload_bytes, PING, ACK, 0);
        put(payload, payload_bytes);
    } else if (type == GOAWAY || (type == RST_STREAM && read_u32(payload) != 0)) {
        errx(1, "etcd ended the connection or a stream");
    }
    return FRAME_HEAD_BYTES + payload_bytes;
}

static const struct protocol PROTOCOLS[] = {
    {"valkey", false, valkey_greet, valkey_request, valkey_parse},
    {"nats", true, nats_greet, nats_request, nats_parse},
    {"etcd", true, etcd_greet, etcd_request, etcd_parse},
};

static const struct protocol *find_protocol(const char *name) {
    for (size_t index = 0; index < sizeof PROTOCOLS / sizeof *PROTOCOLS; index++) {
        if (strcmp(PROTOCOLS[index].name, name) == 0) return &PROTOCOLS[index];
    }
    errx(2, "%s is not a known protocol", name);
}

static void open_connection(int connection, int port, int poller) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    int opened = socket(AF_INET, SOCK_STREAM, 0);
    if (opened < 0 || connect(opened, (struct sockaddr *)&address, sizeof address) < 0) err(1, "cannot connect to port %d", port);

    int on = 1;
    struct epoll_event interest = {.events = EPOLLIN, .data.u32 = connection};
    if (setsockopt(opened, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on) < 0) err(1, "cannot set TCP_NODELAY");
    if (epoll_ctl(poller, EPOLL_CTL_ADD, opened, &interest) < 0) err(1, "cannot poll a connection");

    connections[connection].socket = opened;
}

static void send_ready(const struct protocol *protocol) {
    while (ready_count > 0 && protocol->request(ready[first_ready])) {
        if (!protocol->shares_connection) flush(ready[first_ready]);
        first_ready = (first_ready + 1) % MAX_CALLERS;
        ready_count--;
    }
    flush(0);
}

static void receive(const struct protocol *protocol, int index) {
    struct connection *connection = &connections[index];
    ssize_t received = read(connection->socket, connection->input + connection->length, INPUT_BYTES - connection->length);
    if (received < 0) err(1, "cannot receive");
    if (received == 0) errx(1, "the server closed the connection");
    connection->length += received;

    size_t parsed = 0, message_bytes;
    while ((message_bytes = protocol->parse(index, connection->input + parsed, connection->length - parsed))) parsed += message_bytes;

    connection->length -= parsed;
    memmove(connection->input, connection->input + parsed, connection->length);
}

static void end_soon(int number) {
    (void)number;
    is_ending = true;
}

int main(int count, char **words) {
    if (count != 6) errx(2, "usage: callers valkey|nats|etcd PORT CALLERS ROWS_IN_A_CALL ROW");
    const struct protocol *protocol = find_protocol(words[1]);
    callers = atoi(words[3]);
    rows = atoi(words[4]);
    row = words[5];
    row_bytes = strlen(row);
    if (callers < 1 || callers > MAX_CALLERS || rows < 1 || rows > MAX_ROWS || row_bytes > MAX_ROW_BYTES) {
        errx(2, "the limits are %d callers, %d rows in a call, and %d bytes in a row", MAX_CALLERS, MAX_ROWS, MAX_ROW_BYTES);
    }

    signal(SIGALRM, end_soon);
    int poller = epoll_create1(0);
    for (int connection = 0; connection < (protocol->shares_connection ? 1 : callers); connection++) {
        open_connection(connection, atoi(words[2]), poller);
        protocol->greet();
        flush(connection);
    }

    for (int caller = 0; caller < callers; caller++) begin_call(caller, now_us());
    while (in_progress > 0) {
        send_ready(protocol);

        struct epoll_event events[MAX_CALLERS];
        int event_count = epoll_wait(poller, events, MAX_CALLERS, -1);
        if (event_count < 0 && errno != EINTR) err(1, "cannot wait for answers");
        for (int index = 0; index < event_count; index++) receive(protocol, events[index].data.u32);
    }
    return 0;
}
