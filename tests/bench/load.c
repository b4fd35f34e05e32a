/*
 * load: a load generator for servers that speak the Redis protocol, and for etcd.
 *
 * One thread, one epoll set, a fixed number of connections. Each connection repeats: write one batch of `pipeline`
 * commands (and one WAIT after them when --wait-replicas is given, or one WAITAOF with --wait-aof too), read every
 * reply of the batch, record how long the batch took. Latencies are therefore per batch. Throughput counts commands,
 * never the WAITs.
 *
 * With --rate the load is open-loop: batches are due at fixed intervals, whatever the server does, and each takes the
 * next idle connection. Its latency counts from when it was due, so a stall delays every batch that it overlaps.
 * SIGTERM ends a run early, with a result.
 *
 * The command follows the options, as in `load --port 6379 --seconds 1 SET %k %v`. Within an argument
 *     %k  is a random key below --keyspace,
 *     %n  is the next key, counted up from --first, so that each is unique,
 *     %c  is the connection's own key,
 *     %r  is a random number below --keyspace, of twelve digits,
 *     %v  is a value: --value-bytes random letters, constant during the run,
 *     %u  is a value: --value-bytes random characters, new in each command, which LZ4 cannot compress,
 *     %x  and two hexadecimal digits is that byte.
 * Keys are "key:" and twelve digits, as redis-benchmark writes them.
 *
 * The argument ";" separates the steps of an operation, such as acquiring and releasing a lock. Each step is a round
 * trip with its own WAIT; throughput and latency count the whole operation as one command.
 *
 * With --etcd, a step is a gRPC method and its protobuf message, as in `/etcdserverpb.KV/Range %x0a%x10%k`.
 *
 * Before the run, each connection sends every --setup command, such as "SELECT 1", and requires a status reply. --tls
 * needs a build with -DWITH_TLS and OpenSSL, and does not verify the certificate. With --server-pid, the result includes
 * the CPU time that this process used while the connections were set up.
 *
 * Prints one JSON object. Exits with 1 and a line on stderr when the server refuses or closes a connection, violates
 * the protocol or stays silent for --stall-ms. Errors and misses are counted and are not fatal. A miss is nil, 0 or an
 * empty array; with --etcd, a Range without a key or a Txn whose comparison failed.
 *
 * It does not reconnect or follow MOVED, and speaks RESP2 only.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <getopt.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#ifdef WITH_TLS
#include <openssl/ssl.h>
#endif

#include "grpc.h"

enum { KEY_BYTES = 16, KEY_DIGITS = 12, LINE_BYTES = 256, READ_BYTES = 1 << 16, EVENTS_PER_POLL = 256 };
enum { STEPS_MAX = 8, SETUP_MAX = 8, SETUP_WORDS_MAX = 16 };

/* ---- options ---- */

static struct {
    const char *host;
    int port, connections, pipeline;
    long total;     /* commands; 0: no limit */
    double seconds; /* 0: no limit */
    double rate;    /* commands per second; 0: as many as the server takes */
    long keyspace, first;
    int value_bytes, wait_replicas, stall_ms, server_pid;
    bool wait_aof, etcd, tls;
    uint64_t seed;
} opt = {
    .host = "127.0.0.1", .port = 6379, .connections = 50, .pipeline = 1, .keyspace = 100000,
    .value_bytes = 64, .stall_ms = 10000, .seed = 1,
};

/* ---- one connection: the batch in flight and the state of the reply parser ---- */

struct connection {
    int fd, number;
    int step; /* the index of the step in flight */
    char *out;
    size_t out_room, out_bytes, out_sent;
    bool polls_for_write;
    int batch_commands;
    int replies_due;
    double batch_began;
    char line[LINE_BYTES]; /* the reply line read so far, without its CRLF */
    int line_bytes;
    long bulk_due; /* bytes of a bulk string's body, with its CRLF, still to skip */
    struct grpc *grpc; /* with --etcd */
    struct ssl_st *tls; /* with --tls */
};

/* ---- statistics ---- */

static struct {
    long done_in_time; /* before the deadline */
    long sent, done, errors, misses, short_waits;
    int active; /* connections with a batch in flight */
    char first_error[LINE_BYTES];
    float *batch_ms;
    long batches, batches_room;
    double setup_cpu_s; /* of --server-pid */
} run;

/* The template of each step. A command is a copy of it in which only the placeholders change. */
static struct step {
    const char *method; /* with --etcd */
    char *bytes;
    size_t size;
    struct placeholder {
        size_t offset;
        char mark; /* k, n, c, r or u */
    } *placeholders;
    int placeholder_count;
} steps[STEPS_MAX], setup[SETUP_MAX];
static int step_count, setup_count;

static long next_key;
static char wait_bytes[96];
static size_t wait_size;
static int epoll_fd;
static uint64_t random_state;
static double began, deadline;
static volatile sig_atomic_t is_stopping;
static struct connection **idle; /* a stack of the connections without a batch in flight, if --rate is given */

static void die(const char *format, ...)
{
    va_list args;
    va_start(args, format);
    fputs("load: ", stderr);
    vfprintf(stderr, format, args);
    fputc('\n', stderr);
    va_end(args);
    exit(1);
}

static void *allocate(void *old, size_t bytes)
{
    void *memory = realloc(old, bytes);
    if (memory == NULL)
        die("out of memory");
    return memory;
}

static double now_seconds(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (double)t.tv_sec + (double)t.tv_nsec * 1e-9;
}

static double cpu_seconds(void)
{
    struct rusage usage;
    getrusage(RUSAGE_SELF, &usage);
    return (double)(usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) +
           (double)(usage.ru_utime.tv_usec + usage.ru_stime.tv_usec) * 1e-6;
}

static double server_cpu_seconds(void)
{
    clockid_t clock;
    struct timespec t;
    if (opt.server_pid == 0 || clock_getcpuclockid(opt.server_pid, &clock) != 0 || clock_gettime(clock, &t) != 0)
        return 0;
    return (double)t.tv_sec + (double)t.tv_nsec * 1e-9;
}

/* splitmix64 (Steele, Lea, Flood 2014). */
static uint64_t next_random(void)
{
    uint64_t z = (random_state += 0x9E3779B97F4A7C15u);
    z = (z ^ (z >> 30)) * 0xBF58476D1CE4E5B9u;
    z = (z ^ (z >> 27)) * 0x94D049BB133111EBu;
    return z ^ (z >> 31);
}

/* ---- commands ---- */

/* Writes one argument after the step's bytes, expanding and recording its placeholders; returns its size. */
static size_t render_word(struct step *step, const char *word, const char *value)
{
    char *out = step->bytes;
    size_t at = step->size;
    for (unsigned char byte; *word != '\0'; word++) {
        char mark = word[0] == '%' ? word[1] : '\0';
        if (mark != '\0' && strchr("kncr", mark) != NULL) {
            at += (size_t)sprintf(out + at, "%s%0*d", mark == 'r' ? "" : "key:", KEY_DIGITS, 0);
            step->placeholders[step->placeholder_count++] = (struct placeholder){at - KEY_DIGITS, mark};
            word++;
        } else if (mark == 'v' || mark == 'u') {
            if (mark == 'u')
                step->placeholders[step->placeholder_count++] = (struct placeholder){at, mark};
            at += (size_t)sprintf(out + at, "%s", value);
            word++;
        } else if (mark == 'x' && isxdigit(word[2]) && isxdigit(word[3]) && sscanf(word + 2, "%2hhx", &byte) == 1) {
            out[at++] = (char)byte;
            word += 3;
        } else {
            out[at++] = *word;
        }
    }
    return at - step->size;
}

static void render_command(struct step *step, char **words, int count, const char *value)
{
    step->size = (size_t)sprintf(step->bytes, "*%d\r\n", count);
    for (int i = 0; i < count; i++) {
        /* Rendered twice: to measure its size, and into the buffer. */
        int placeholders_before = step->placeholder_count;
        size_t size = render_word(step, words[i], value);
        step->placeholder_count = placeholders_before;
        step->size += (size_t)sprintf(step->bytes + step->size, "$%zu\r\n", size);
        step->size += render_word(step, words[i], value);
        step->size += (size_t)sprintf(step->bytes + step->size, "\r\n");
    }
}

static void render_call(struct step *step, char **words, int count, const char *value)
{
    if (count != 2 || strlen(words[0]) > GRPC_METHOD_BYTES_MAX)
        die("with --etcd, give a method of at most %d bytes and a message", GRPC_METHOD_BYTES_MAX);
    step->method = words[0];
    step->size = render_word(step, words[1], value);
    if (step->size > GRPC_MESSAGE_BYTES_MAX)
        die("with --etcd, a message has at most %d bytes", GRPC_MESSAGE_BYTES_MAX);
}

static void prepare_step(struct step *step, char **words, int count, const char *value)
{
    size_t room = 32, marks = 0;
    for (int i = 0; i < count; i++) {
        size_t marks_at_most = strlen(words[i]) / 2;
        marks += marks_at_most;
        room += 32 + strlen(words[i]) + marks_at_most * (KEY_BYTES + (size_t)opt.value_bytes);
    }
    step->bytes = allocate(NULL, room);
    step->placeholders = allocate(NULL, (marks + 1) * sizeof *step->placeholders);
    (opt.etcd ? render_call : render_command)(step, words, count, value);
}

static void prepare_steps(char **words, int count)
{
    char *value = allocate(NULL, (size_t)opt.value_bytes + 1);
    for (int i = 0; i < opt.value_bytes; i++)
        value[i] = (char)('a' + next_random() % 26);
    value[opt.value_bytes] = '\0';
    for (int first = 0, i = 0; i <= count; i++) {
        if (i < count && strcmp(words[i], ";") != 0)
            continue;
        if (i == first || step_count == STEPS_MAX)
            die("give 1 to %d commands, separated by \";\"", STEPS_MAX);
        prepare_step(&steps[step_count++], words + first, i - first, value);
        first = i + 1;
    }
    free(value);
}

static void prepare_setup(char *command)
{
    char *words[SETUP_WORDS_MAX];
    int count = 0;
    for (char *word; count < SETUP_WORDS_MAX && (word = strsep(&command, " ")) != NULL;)
        words[count++] = word;
    if (command != NULL || setup_count == SETUP_MAX)
        die("give at most %d --setup commands of %d words", SETUP_MAX, SETUP_WORDS_MAX);
    prepare_step(&setup[setup_count++], words, count, "");
}

static void prepare_wait(void)
{
    if (opt.wait_replicas > 0) {
        const char *start = opt.wait_aof ? "*4\r\n$7\r\nWAITAOF\r\n$1\r\n1\r\n" : "*3\r\n$4\r\nWAIT\r\n";
        char count[16];
        int digits = sprintf(count, "%d", opt.wait_replicas);
        wait_size = (size_t)sprintf(wait_bytes, "%s$%d\r\n%s\r\n$4\r\n%s\r\n", start, digits, count,
                                    opt.wait_aof ? "5000" : "1000");
    }
}

static char *append_command(char *at, const struct step *step, const struct connection *c)
{
    memcpy(at, step->bytes, step->size);
    for (int p = 0; p < step->placeholder_count; p++) {
        const struct placeholder *placeholder = &step->placeholders[p];
        if (placeholder->mark == 'u') {
            for (int i = 0; i < opt.value_bytes; i++)
                at[placeholder->offset + (size_t)i] = (char)('0' + next_random() % 64);
            continue;
        }
        uint64_t number = placeholder->mark == 'n'   ? (uint64_t)next_key++
                          : placeholder->mark == 'c' ? (uint64_t)c->number
                                                     : next_random() % (uint64_t)opt.keyspace;
        for (int i = KEY_DIGITS - 1; i >= 0; i--, number /= 10)
            at[placeholder->offset + (size_t)i] = (char)('0' + number % 10);
    }
    return at + step->size;
}

/* ---- TLS ---- */

#ifdef WITH_TLS
static void start_tls(struct connection *c)
{
    static SSL_CTX *context;
    if (context == NULL) {
        context = SSL_CTX_new(TLS_client_method());
        signal(SIGPIPE, SIG_IGN); /* OpenSSL does not pass MSG_NOSIGNAL */
    }
    c->tls = SSL_new(context);
    if (c->tls == NULL || SSL_set_fd(c->tls, c->fd) != 1 || SSL_connect(c->tls) != 1)
        die("the TLS handshake with %s:%d failed", opt.host, opt.port);
}

/* Converts the result of SSL_read or SSL_write to that of recv or send. */
static ssize_t tls_result(const struct connection *c, int result)
{
    if (result > 0)
        return result;
    int error = SSL_get_error(c->tls, result);
    errno = error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE ? EAGAIN : ECONNRESET;
    return -1;
}
#else
static void start_tls(struct connection *c)
{
    (void)c;
    die("TLS needs OpenSSL's headers; install them (Debian, Ubuntu: apt-get install libssl-dev)");
}
#endif

static ssize_t send_bytes(const struct connection *c, const char *bytes, size_t size)
{
#ifdef WITH_TLS
    if (c->tls != NULL)
        return tls_result(c, SSL_write(c->tls, bytes, (int)size));
#endif
    return send(c->fd, bytes, size, MSG_NOSIGNAL);
}

static ssize_t receive_bytes(const struct connection *c, char *bytes, size_t room)
{
#ifdef WITH_TLS
    if (c->tls != NULL)
        return tls_result(c, SSL_read(c->tls, bytes, (int)room));
#endif
    return recv(c->fd, bytes, room, 0);
}

/* ---- sending ---- */

static void poll_for(struct connection *c, int operation, bool write_too)
{
    struct epoll_event event = {.events = EPOLLIN | (write_too ? EPOLLOUT : 0), .data.ptr = c};
    if (epoll_ctl(epoll_fd, operation, c->fd, &event) != 0)
        die("epoll_ctl: %s", strerror(errno));
    c->polls_for_write = write_too;
}

/* Writes as much as the socket accepts now, and the rest when epoll reports it writable. */
static void flush_batch(struct connection *c)
{
    while (c->out_sent < c->out_bytes) {
        ssize_t n = send_bytes(c, c->out + c->out_sent, c->out_bytes - c->out_sent);
        if (n < 0 && errno == EINTR)
            continue;
        if (n < 0 && errno == EAGAIN)
            break;
        if (n < 0)
            die("send: %s", strerror(errno));
        c->out_sent += (size_t)n;
    }
    bool unsent = c->out_sent < c->out_bytes;
    if (unsent != c->polls_for_write)
        poll_for(c, EPOLL_CTL_MOD, unsent);
}

/* The size of the next batch; 0 once the run has sent all its commands. */
static int next_batch_commands(double now)
{
    if (is_stopping || (opt.seconds > 0 && now >= deadline))
        return 0;
    if (opt.total > 0 && opt.total - run.sent < opt.pipeline)
        return (int)(opt.total - run.sent);
    return opt.pipeline;
}

/* When the next batch of an open-loop run is due. */
static double next_due(void)
{
    return began + (double)run.sent / opt.rate;
}

/* Returns space for `size` more bytes of output. An HTTP/2 control frame may still be waiting to be sent. */
static char *reserve(struct connection *c, size_t size)
{
    if (c->out_sent == c->out_bytes)
        c->out_sent = c->out_bytes = 0;
    if (c->out_bytes + size > c->out_room)
        c->out = allocate(c->out, c->out_room = c->out_bytes + size);
    return c->out + c->out_bytes;
}

/* Appends the connection's current step to its output. */
static void append_step(struct connection *c)
{
    const struct step *step = &steps[c->step];
    char *at = reserve(c, step->size * (size_t)c->batch_commands + wait_size + (opt.etcd ? GRPC_OVERHEAD_BYTES : 0));
    if (opt.etcd)
        at = grpc_begin_call(c->grpc, at, step->method, step->size);
    for (int i = 0; i < c->batch_commands; i++)
        at = append_command(at, step, c);
    memcpy(at, wait_bytes, wait_size);
    c->out_bytes = (size_t)(at - c->out) + wait_size;
    c->replies_due = c->batch_commands + (wait_size > 0 ? 1 : 0);
}

/* In a closed loop, the batch's clock starts at its first byte: building it is the client's time, not the server's. */
static void begin_batch(struct connection *c)
{
    int commands = next_batch_commands(now_seconds());
    if (commands == 0)
        return;
    c->batch_commands = commands;
    c->step = 0;
    append_step(c);
    c->batch_began = opt.rate > 0 ? next_due() : now_seconds();
    run.sent += commands;
    run.active++;
    flush_batch(c);
}

/* ---- receiving ---- */

static void end_batch(struct connection *c)
{
    if (run.batches == run.batches_room) {
        run.batches_room = run.batches_room == 0 ? 1 << 16 : run.batches_room * 2;
        run.batch_ms = allocate(run.batch_ms, (size_t)run.batches_room * sizeof *run.batch_ms);
    }
    double now = now_seconds();
    run.batch_ms[run.batches++] = (float)((now - c->batch_began) * 1e3);
    run.done += c->batch_commands;
    if (now < deadline)
        run.done_in_time = run.done;
    run.active--;
    if (opt.rate > 0)
        idle[run.active] = c;
    else
        begin_batch(c);
}

static void end_reply(struct connection *c)
{
    if (--c->replies_due > 0)
        return;
    if (++c->step == step_count) {
        end_batch(c);
    } else {
        append_step(c);
        flush_batch(c);
    }
}

static void note_error(const char *text)
{
    if (run.errors++ == 0)
        snprintf(run.first_error, sizeof run.first_error, "%s", text);
}

/* One reply line, without CRLF. The WAIT's reply is the last of its batch. An array's elements count as replies,
 * so the last reply of a WAITAOF is the number of replicas, as that of a WAIT is. */
static void take_line(struct connection *c, const char *line)
{
    if (c->replies_due == 0)
        die("a reply that nobody asked for: %s", line);
    switch (line[0]) {
    case '+':
        end_reply(c);
        break;
    case '-':
        note_error(line + 1);
        end_reply(c);
        break;
    case ':':
        if (wait_size > 0 && c->replies_due == 1)
            run.short_waits += atol(line + 1) < opt.wait_replicas;
        else
            run.misses += strcmp(line, ":0") == 0;
        end_reply(c);
        break;
    case '*':
        run.misses += atoi(line + 1) <= 0;
        c->replies_due += atoi(line + 1) > 0 ? atoi(line + 1) : 0;
        end_reply(c);
        break;
    case '$':
        if (atol(line + 1) >= 0) {
            c->bulk_due = atol(line + 1) + 2;
        } else {
            run.misses++;
            end_reply(c);
        }
        break;
    default:
        die("unexpected reply: %s", line);
    }
}

static void parse_replies(struct connection *c, const char *bytes, long size)
{
    const char *end = bytes + size;
    while (bytes < end) {
        if (c->bulk_due > 0) {
            long skip = c->bulk_due < end - bytes ? c->bulk_due : end - bytes;
            bytes += skip;
            c->bulk_due -= skip;
            if (c->bulk_due == 0)
                end_reply(c);
            continue;
        }
        char byte = *bytes++;
        if (byte == '\n') {
            c->line[c->line_bytes] = '\0';
            c->line_bytes = 0;
            take_line(c, c->line);
        } else if (byte != '\r' && c->line_bytes < LINE_BYTES - 1) {
            c->line[c->line_bytes++] = byte; /* an error text longer than this is truncated */
        }
    }
}

/* Every etcd response begins with a header of less than 128 bytes. Only that of a Put has nothing else if it succeeds. */
static bool is_etcd_miss(const struct connection *c)
{
    const struct grpc *grpc = c->grpc;
    bool only_header = grpc->response_bytes <= 2 + (size_t)grpc->response[1];
    return only_header && strcmp(steps[c->step].method, "/etcdserverpb.KV/Put") != 0;
}

static void parse_frames(struct connection *c, const char *bytes, long size)
{
    for (const char *end = bytes + size; bytes < end;) {
        switch (grpc_receive(c->grpc, &bytes, end)) {
        case GRPC_NOTHING:
            break;
        case GRPC_NEEDS_ACK:
            c->out_bytes += grpc_write_ack(c->grpc, reserve(c, GRPC_OVERHEAD_BYTES));
            break;
        case GRPC_RESPONSE:
            run.misses += is_etcd_miss(c);
            end_reply(c);
            break;
        case GRPC_FAILED:
            note_error("a gRPC call ended without a response");
            end_reply(c);
            break;
        case GRPC_BROKEN:
            die("the server sent GOAWAY or an oversized HTTP/2 frame");
        }
    }
    flush_batch(c);
}

static void read_replies(struct connection *c)
{
    static char buffer[READ_BYTES];
    ssize_t n = receive_bytes(c, buffer, sizeof buffer);
    if (n < 0 && (errno == EAGAIN || errno == EINTR))
        return;
    if (n < 0)
        die("recv: %s", strerror(errno));
    if (n == 0)
        die("the server closed a connection after %ld replies", run.done);
    (opt.etcd ? parse_frames : parse_replies)(c, buffer, n);
}

/* ---- the run ---- */

/* Sends a --setup command on a socket that still blocks, and reads its reply. */
static void send_setup(const struct connection *c, const struct step *command)
{
    char reply[LINE_BYTES] = "";
    if (send_bytes(c, command->bytes, command->size) != (ssize_t)command->size)
        die("send: %s", strerror(errno));
    for (size_t size = 0; strchr(reply, '\n') == NULL && size < sizeof reply - 1;) {
        ssize_t n = receive_bytes(c, reply + size, sizeof reply - 1 - size);
        if (n <= 0)
            die("no reply to a --setup command");
        size += (size_t)n;
    }
    if (reply[0] != '+')
        die("a --setup command failed: %s", reply);
}

static void open_connection(struct connection *c, int number)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons((uint16_t)opt.port)};
    if (inet_pton(AF_INET, opt.host, &address.sin_addr) != 1)
        die("not an IPv4 address: %s", opt.host);
    c->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (c->fd < 0 || connect(c->fd, (struct sockaddr *)&address, sizeof address) != 0)
        die("connect to %s:%d: %s", opt.host, opt.port, strerror(errno));
    int on = 1;
    setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    struct timeval stall = {opt.stall_ms / 1000, opt.stall_ms % 1000 * 1000};
    setsockopt(c->fd, SOL_SOCKET, SO_RCVTIMEO, &stall, sizeof stall);
    if (opt.tls)
        start_tls(c);
    for (int i = 0; i < setup_count; i++)
        send_setup(c, &setup[i]);
    if (fcntl(c->fd, F_SETFL, O_NONBLOCK) != 0)
        die("fcntl: %s", strerror(errno));
    c->number = number;
    if (opt.etcd) {
        c->grpc = allocate(NULL, sizeof *c->grpc);
        c->out_bytes += grpc_open(c->grpc, reserve(c, GRPC_OVERHEAD_BYTES));
    }
    poll_for(c, EPOLL_CTL_ADD, false);
}

static void handle_events(int timeout_ms)
{
    struct epoll_event events[EVENTS_PER_POLL];
    int ready = epoll_wait(epoll_fd, events, EVENTS_PER_POLL, timeout_ms);
    if (ready < 0 && errno != EINTR)
        die("epoll_wait: %s", strerror(errno));
    if (ready == 0 && timeout_ms > 0)
        die("no reply for %d ms on %d connections", timeout_ms, run.active);
    for (int i = 0; i < ready; i++) {
        struct connection *c = events[i].data.ptr;
        if (events[i].events & EPOLLOUT)
            flush_batch(c);
        if (events[i].events & (EPOLLIN | EPOLLERR | EPOLLHUP))
            read_replies(c);
    }
}

/* Sends each batch when it is due, or as soon after that as a connection is idle. */
static void send_at_rate(struct connection *connections)
{
    idle = allocate(NULL, (size_t)opt.connections * sizeof *idle);
    for (int i = 0; i < opt.connections; i++)
        idle[i] = &connections[i];
    prctl(PR_SET_TIMERSLACK, 1000); /* in ns; the default of 50 us would count as latency */
    for (double now; next_batch_commands(now = now_seconds()) > 0;) {
        double wait_s = next_due() - now;
        if (run.active == opt.connections) {
            handle_events(opt.stall_ms);
        } else if (wait_s <= 0) {
            begin_batch(idle[run.active]);
        } else {
            struct timespec timeout = {(time_t)wait_s, (long)((wait_s - (double)(time_t)wait_s) * 1e9)};
            if (ppoll(&(struct pollfd){.fd = epoll_fd, .events = POLLIN}, 1, &timeout, NULL) > 0)
                handle_events(0);
        }
    }
}

static void drive(struct connection *connections)
{
    if (opt.rate > 0)
        send_at_rate(connections);
    else
        for (int i = 0; i < opt.connections; i++)
            begin_batch(&connections[i]);
    while (run.active > 0)
        handle_events(opt.stall_ms);
}

static void stop(int signal_number)
{
    (void)signal_number;
    is_stopping = 1;
}

static int by_value(const void *left, const void *right)
{
    float a = *(const float *)left, b = *(const float *)right;
    return (a > b) - (a < b);
}

/* The nearest-rank quantile of the sorted batch times; 0 when there are none. */
static double quantile_ms(double q)
{
    if (run.batches == 0)
        return 0;
    long rank = (long)(q * (double)run.batches);
    return run.batch_ms[rank < run.batches ? rank : run.batches - 1];
}

/* Leaves out the time after the deadline. Once writes stop, Redis can take a second to answer the last WAITAOFs. */
static double throughput(double elapsed)
{
    if (elapsed > opt.seconds && run.done_in_time > 0)
        return (double)run.done_in_time / opt.seconds;
    return (double)run.done / elapsed;
}

static void print_result(double elapsed, double cpu)
{
    for (char *p = run.first_error; *p != '\0'; p++) /* keep the JSON valid whatever the server said */
        if (*p < ' ' || *p > '~' || *p == '"' || *p == '\\')
            *p = '?';
    qsort(run.batch_ms, (size_t)run.batches, sizeof *run.batch_ms, by_value);
    printf("{\"rps\":%.1f,\"p50_ms\":%.3f,\"p99_ms\":%.3f,\"max_ms\":%.3f,", throughput(elapsed),
           quantile_ms(0.50), quantile_ms(0.99), quantile_ms(1.0));
    printf("\"commands\":%ld,\"elapsed_s\":%.3f,\"client_cpu\":%.2f,", run.done, elapsed, cpu / elapsed);
    printf("\"setup_cpu_s\":%.6f,", run.setup_cpu_s);
    printf("\"errors\":%ld,\"first_error\":\"%s\",\"misses\":%ld,\"short_waits\":%ld}\n", run.errors,
           run.first_error, run.misses, run.short_waits);
}

/* ---- the command line ---- */

static const struct option long_options[] = {
    {"host", required_argument, NULL, 'h'},        {"port", required_argument, NULL, 'p'},
    {"connections", required_argument, NULL, 'c'}, {"total", required_argument, NULL, 'n'},
    {"seconds", required_argument, NULL, 't'},     {"pipeline", required_argument, NULL, 'P'},
    {"first", required_argument, NULL, 'f'},       {"keyspace", required_argument, NULL, 'r'},
    {"value-bytes", required_argument, NULL, 'd'}, {"wait-replicas", required_argument, NULL, 'w'},
    {"stall-ms", required_argument, NULL, 'S'},    {"seed", required_argument, NULL, 's'},
    {"rate", required_argument, NULL, 'R'},        {"wait-aof", no_argument, NULL, 'a'},
    {"etcd", no_argument, NULL, 'e'},              {"tls", no_argument, NULL, 'T'},
    {"setup", required_argument, NULL, 'u'},       {"server-pid", required_argument, NULL, 'i'},
    {NULL, 0, NULL, 0},
};

static void parse_options(int argc, char **argv)
{
    for (int o; (o = getopt_long(argc, argv, "+", long_options, NULL)) != -1;) {
        switch (o) {
        case 'h': opt.host = optarg; break;
        case 'p': opt.port = atoi(optarg); break;
        case 'c': opt.connections = atoi(optarg); break;
        case 'n': opt.total = atol(optarg); break;
        case 't': opt.seconds = atof(optarg); break;
        case 'R': opt.rate = atof(optarg); break;
        case 'P': opt.pipeline = atoi(optarg); break;
        case 'f': opt.first = atol(optarg); break;
        case 'r': opt.keyspace = atol(optarg); break;
        case 'd': opt.value_bytes = atoi(optarg); break;
        case 'w': opt.wait_replicas = atoi(optarg); break;
        case 'a': opt.wait_aof = true; break;
        case 'e': opt.etcd = true; break;
        case 'T': opt.tls = true; break;
        case 'u': prepare_setup(optarg); break;
        case 'i': opt.server_pid = atoi(optarg); break;
        case 'S': opt.stall_ms = atoi(optarg); break;
        case 's': opt.seed = strtoull(optarg, NULL, 10); break;
        default: exit(1); /* getopt has printed the error */
        }
    }
    if (optind == argc)
        die("give a command");
    if (opt.total <= 0 && opt.seconds <= 0)
        die("give --total or --seconds");
    if (opt.connections < 1 || opt.pipeline < 1 || opt.keyspace < 1 || opt.value_bytes < 0)
        die("--connections, --pipeline and --keyspace start at 1, --value-bytes at 0");
    if (opt.etcd && (opt.pipeline > 1 || opt.wait_replicas > 0))
        die("--etcd excludes --pipeline and --wait-replicas");
}

int main(int argc, char **argv)
{
    signal(SIGTERM, stop);
    parse_options(argc, argv);
    random_state = opt.seed;
    next_key = opt.first;
    prepare_steps(argv + optind, argc - optind);
    prepare_wait();
    epoll_fd = epoll_create1(0);
    struct connection *connections = calloc((size_t)opt.connections, sizeof *connections);
    if (epoll_fd < 0 || connections == NULL)
        die("cannot set up: %s", strerror(errno));
    double server_cpu_began = server_cpu_seconds();
    for (int i = 0; i < opt.connections; i++)
        open_connection(&connections[i], i);
    run.setup_cpu_s = server_cpu_seconds() - server_cpu_began;

    double cpu_began = cpu_seconds();
    began = now_seconds();
    deadline = began + opt.seconds;
    drive(connections);
    print_result(now_seconds() - began, cpu_seconds() - cpu_began);
    return 0;
}
