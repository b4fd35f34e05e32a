/*
 * A minimal gRPC client for the load generator: unary calls over HTTP/2 without TLS (RFC 9113), one at a time per
 * connection. It does no I/O. Its purpose is to leave the CPU to the server, which shares the machine with it.
 *
 * It does not decode response headers, so a call has failed if it ends without a message. It does not track the
 * server's flow-control window, which one small message in flight cannot exhaust.
 */
#pragma once
#include <stddef.h>
#include <stdint.h>

enum {
    GRPC_FRAME_BYTES = 9 + 16384, /* the header and the default limit of the payload */
    GRPC_MESSAGE_BYTES_MAX = 16384 - 5,
    GRPC_METHOD_BYTES_MAX = 100,
    GRPC_OVERHEAD_BYTES = 256, /* the most that any function below writes */
    GRPC_METHODS_MAX = 8,
};

enum grpc_event {
    GRPC_NOTHING,
    GRPC_NEEDS_ACK, /* send what grpc_write_ack writes */
    GRPC_RESPONSE,
    GRPC_FAILED,
    GRPC_BROKEN, /* the connection is unusable */
};

struct grpc {
    uint32_t stream;                       /* of the call in flight */
    const char *methods[GRPC_METHODS_MAX]; /* those in the HPACK dynamic table, oldest first */
    int method_count;
    uint8_t frame[GRPC_FRAME_BYTES];
    size_t frame_bytes;
    size_t data_bytes;     /* received for the call in flight */
    size_t response_bytes; /* the size of the response message */
    uint8_t response[2];   /* its first bytes */
};

/* Initializes the state and writes the connection preface; returns its size. */
size_t grpc_open(struct grpc *grpc, char *out);

/* Writes a call up to its message, which the caller must append at the returned address. */
char *grpc_begin_call(struct grpc *grpc, char *out, const char *method, size_t message_bytes);

/* Consumes input up to the end of the next frame, and advances `*bytes`. */
enum grpc_event grpc_receive(struct grpc *grpc, const char **bytes, const char *end);

/* Acknowledges the SETTINGS or PING frame that was just received; returns the size written. */
size_t grpc_write_ack(const struct grpc *grpc, char *out);
