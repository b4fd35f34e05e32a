/* The gRPC client that grpc.h describes. */
#include "grpc.h"

#include <string.h>

enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6, GOAWAY = 7, WINDOW_UPDATE = 8 };
enum { END_STREAM = 1, ACK = 1, END_HEADERS = 4 };
enum { HEADER_BYTES = 9, PREFIX_BYTES = 5, PING_BYTES = 8, DEFAULT_WINDOW_BYTES = 65535 };

/* HPACK (RFC 7541): two representations of a field, and indexes into the static and dynamic tables. */
enum { INDEXED = 0x80, ADD_TO_TABLE = 0x40 };
enum { AUTHORITY = 1, METHOD_POST = 3, PATH = 4, SCHEME_HTTP = 6, CONTENT_TYPE = 31, NEWEST_ENTRY = 62 };

static char *put_integer(char *out, size_t value, int bytes)
{
    while (bytes-- > 0)
        *out++ = (char)(value >> 8 * bytes);
    return out;
}

static char *put_frame_header(char *out, size_t payload_bytes, int type, int flags, uint32_t stream)
{
    out = put_integer(out, payload_bytes, 3);
    *out++ = (char)type;
    *out++ = (char)flags;
    return put_integer(out, stream, 4);
}

static char *put_string(char *out, const char *text)
{
    size_t size = strlen(text);
    *out++ = (char)size;
    return (char *)memcpy(out, text, size) + size;
}

/* Writes a field whose name has this index, and makes the server add it to the dynamic table. */
static char *put_new_field(char *out, int name, const char *value)
{
    *out++ = (char)(ADD_TO_TABLE | name);
    return put_string(out, value);
}

/* Each field is sent once and then referred to by its index, as in other gRPC clients. */
static char *put_request_headers(struct grpc *grpc, char *out, const char *method)
{
    *out++ = (char)(INDEXED | METHOD_POST);
    *out++ = (char)(INDEXED | SCHEME_HTTP);
    if (grpc->method_count == 0) {
        grpc->methods[grpc->method_count++] = method;
        out = put_new_field(out, PATH, method);
        out = put_new_field(out, AUTHORITY, "localhost");
        out = put_new_field(out, CONTENT_TYPE, "application/grpc");
        return put_string(put_new_field(out, 0, "te"), "trailers");
    }
    /* From newest to oldest, the table holds the later methods, te, content-type, :authority and the first method. */
    int m = 0;
    while (m < grpc->method_count && strcmp(grpc->methods[m], method) != 0)
        m++;
    if (m == grpc->method_count) {
        grpc->methods[grpc->method_count++] = method;
        out = put_new_field(out, PATH, method);
    } else {
        *out++ = (char)(INDEXED | (NEWEST_ENTRY + grpc->method_count - 1 - m + (m == 0 ? 3 : 0)));
    }
    for (int field = 2; field >= 0; field--)
        *out++ = (char)(INDEXED | (NEWEST_ENTRY + grpc->method_count - 1 + field));
    return out;
}

size_t grpc_open(struct grpc *grpc, char *out)
{
    memset(grpc, 0, sizeof *grpc);
    char *at = stpcpy(out, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    at = put_frame_header(at, 0, SETTINGS, 0, 0);
    /* The largest receive window, 2 GiB per connection, lasts for a whole run. */
    at = put_frame_header(at, 4, WINDOW_UPDATE, 0, 0);
    return (size_t)(put_integer(at, INT32_MAX - DEFAULT_WINDOW_BYTES, 4) - out);
}

char *grpc_begin_call(struct grpc *grpc, char *out, const char *method, size_t message_bytes)
{
    grpc->stream += grpc->stream == 0 ? 1 : 2;
    grpc->data_bytes = 0;
    char *at = put_request_headers(grpc, out + HEADER_BYTES, method);
    put_frame_header(out, (size_t)(at - out) - HEADER_BYTES, HEADERS, END_HEADERS, grpc->stream);
    at = put_frame_header(at, PREFIX_BYTES + message_bytes, DATA, END_STREAM, grpc->stream);
    *at++ = 0; /* not compressed */
    return put_integer(at, message_bytes, 4);
}

static size_t get_integer(const uint8_t *at, int bytes)
{
    size_t value = 0;
    while (bytes-- > 0)
        value = value << 8 | *at++;
    return value;
}

static enum grpc_event handle_frame(struct grpc *grpc, size_t payload_bytes)
{
    int type = grpc->frame[3], flags = grpc->frame[4];
    if (type == GOAWAY)
        return GRPC_BROKEN;
    if (type == SETTINGS || type == PING)
        return flags & ACK ? GRPC_NOTHING : GRPC_NEEDS_ACK;
    if (get_integer(grpc->frame + 5, 4) != grpc->stream)
        return GRPC_NOTHING;
    if (type == DATA) {
        if (grpc->data_bytes == 0)
            memcpy(grpc->response, grpc->frame + HEADER_BYTES + PREFIX_BYTES, sizeof grpc->response);
        grpc->data_bytes += payload_bytes;
    }
    if (type != RST_STREAM && !(type == HEADERS && flags & END_STREAM))
        return GRPC_NOTHING;
    if (type == RST_STREAM || grpc->data_bytes < PREFIX_BYTES)
        return GRPC_FAILED;
    grpc->response_bytes = grpc->data_bytes - PREFIX_BYTES;
    return GRPC_RESPONSE;
}

enum grpc_event grpc_receive(struct grpc *grpc, const char **bytes, const char *end)
{
    for (;;) {
        size_t payload_bytes = grpc->frame_bytes < HEADER_BYTES ? 0 : get_integer(grpc->frame, 3);
        if (HEADER_BYTES + payload_bytes > sizeof grpc->frame)
            return GRPC_BROKEN;
        size_t missing = HEADER_BYTES + payload_bytes - grpc->frame_bytes, available = (size_t)(end - *bytes);
        if (missing == 0) {
            grpc->frame_bytes = 0;
            return handle_frame(grpc, payload_bytes);
        }
        if (available == 0)
            return GRPC_NOTHING;
        size_t size = missing < available ? missing : available;
        memcpy(grpc->frame + grpc->frame_bytes, *bytes, size);
        grpc->frame_bytes += size;
        *bytes += size;
    }
}

size_t grpc_write_ack(const struct grpc *grpc, char *out)
{
    int type = grpc->frame[3];
    size_t payload_bytes = type == PING ? PING_BYTES : 0;
    memcpy(put_frame_header(out, payload_bytes, type, ACK, 0), grpc->frame + HEADER_BYTES, payload_bytes);
    return HEADER_BYTES + payload_bytes;
}
