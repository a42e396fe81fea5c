/* A fake device that implements the used functions of libascendcl and libcudart.
 *
 * Copies are real but deferred. A stream is a queue, and each query of an event or stream runs one operation of a
 * random unblocked stream, so a missing wait produces wrong bytes for some seed. Device memory is ordinary process
 * memory. Every runtime call is counted and logged, and can be made to fail. Contexts and current devices are per
 * thread, as in the real libraries. */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define EXPORT __attribute__((visibility("default")))
#define STREAMS 16 /* a power of two */
#define EVENTS 4096
#define RANGES 64

enum kind { COPY, MARK, HOLD, BUMP };

struct op {
    enum kind kind;
    char *to;
    const char *from;
    size_t width, pitch, rows;
    long token, launched;
    struct op *next;
};

struct stream { int live; struct op *first, *last; };
struct event { int live; long token; };
struct range { char *address; size_t bytes; int allocated; };

static struct stream streams[STREAMS];
static struct event events[EVENTS];
static struct range locked[RANGES];
static long *passed_at; /* by token: the operation count when it completed, or 0 */
static long tokens, room, done, launched, computed, calls, fail_from, fail_to, misused;
static int fail_code, stopped, watched, early;
static uint64_t chance;
static char notes[1 << 20];
static size_t noted;
static __thread int device_of_thread;
static __thread char *context_of_thread;
static __thread int last_error;
static char contexts[2];

/* ------------------------------------------------------------ the device */

static void put(struct stream *stream, struct op op) {
    struct op *made = malloc(sizeof *made);
    *made = op;
    made->next = NULL;
    made->launched = watched ? launched : 0;
    if (stream->last) stream->last->next = made;
    else stream->first = made;
    stream->last = made;
}

static void carry_out(const struct op *op) {
    if (op->kind == COPY) {
        early += computed < op->launched;
        for (size_t row = 0; row < op->rows; row++)
            memcpy(op->to + row * op->width, op->from + row * op->pitch, op->width);
    } else if (op->kind == BUMP) {
        for (size_t i = 0; i < op->width; i++) op->to[i]++;
        computed++;
    } else if (op->kind == MARK) {
        passed_at[op->token] = done + 1;
    }
}

/* Run one operation. Return 1 on success, 0 if none is queued, or -1 on deadlock. */
EXPORT int fake_step(void) {
    int waiting = 0;
    if (stopped) return 0;
    chance = chance * 6364136223846793005ULL + 1442695040888963407ULL;
    for (size_t i = 0, from = chance >> 33, apart = (chance >> 40) | 1; i < STREAMS; i++) {
        struct stream *stream = &streams[(from + i * apart) % STREAMS];
        struct op *op = stream->first;
        if (!op) continue;
        if (op->kind == HOLD && !passed_at[op->token]) { waiting = 1; continue; }
        carry_out(op);
        done++;
        stream->first = op->next;
        if (!op->next) stream->last = NULL;
        free(op);
        return 1;
    }
    return -waiting;
}

/* ------------------------------------------------------------ for the tests */

EXPORT void fake_reset(uint64_t seed) {
    for (int i = 0; i < STREAMS; i++)
        while (streams[i].first) {
            struct op *op = streams[i].first;
            streams[i].first = op->next;
            free(op);
        }
    memset(streams, 0, sizeof streams);
    memset(events, 0, sizeof events);
    for (int i = 0; i < RANGES; i++) if (locked[i].allocated) free(locked[i].address);
    memset(locked, 0, sizeof locked);
    tokens = done = launched = computed = calls = misused = 0;
    fail_from = fail_to = -1;
    stopped = watched = early = 0;
    noted = 0;
    notes[0] = 0;
    chance = seed;
    device_of_thread = last_error = 0;
    context_of_thread = &contexts[0];
}

EXPORT void fake_fail(long from, long to, int code) { fail_from = from; fail_to = to; fail_code = code; }
EXPORT void fake_stop(int stop) { stopped = stop; }
EXPORT void fake_watch(int watch) { watched = watch; }
EXPORT void fake_no_context(void) { context_of_thread = NULL; }
EXPORT long fake_place(void) {
    return device_of_thread * 8 + (context_of_thread ? context_of_thread - contexts + 1 : 0);
}
EXPORT int fake_early(void) { return early; }
EXPORT int fake_last_error(void) { return last_error; }
EXPORT long fake_calls(void) { return calls; }
EXPORT long fake_misused(void) { return misused; }
EXPORT long fake_done(void) { return done; }
EXPORT const char *fake_notes(void) { return notes; }

/* Simulate a framework kernel that increments every byte. */
EXPORT void fake_launch(char *stream, char *address, size_t bytes) {
    put((struct stream *)stream, (struct op){.kind = BUMP, .to = address, .width = bytes});
    launched++;
}

/* Return the number of streams, events and locked ranges that were not released. */
EXPORT int fake_held(void) {
    int held = 0;
    for (int i = 0; i < STREAMS; i++) held += streams[i].live;
    for (int i = 0; i < EVENTS; i++) held += events[i].live;
    for (int i = 0; i < RANGES; i++) held += locked[i].address != NULL;
    return held;
}

/* ------------------------------------------------------------ shared by both libraries */

/* Log a call, and return its error code if it should fail. */
static int enter(const char *name) {
    if (noted + strlen(name) + 2 < sizeof notes) noted += (size_t)sprintf(notes + noted, "%s\n", name);
    calls++;
    return calls > fail_from && calls <= fail_to ? (last_error = fail_code) : 0;
}
#define ENTER do { int code = enter(__func__); if (code) return code; } while (0)
#define CHECK(right, code) do { if (!(right)) { misused++; return last_error = (code); } } while (0)

static int live(const void *handle, const void *first, size_t size, size_t most) {
    uintptr_t at = (uintptr_t)handle - (uintptr_t)first;
    return handle >= first && at < most * size && at % size == 0 && *(const int *)handle;
}
#define STREAM(handle) live(handle, streams, sizeof *streams, STREAMS)
#define EVENT(handle) live(handle, events, sizeof *events, EVENTS)

static int make_stream(void **made) {
    for (int i = 0; i < STREAMS; i++) if (!streams[i].live) { streams[i].live = 1; *made = &streams[i]; return 0; }
    return 1;
}

static int make_event(void **made) {
    for (int i = 0; i < EVENTS; i++)
        if (!events[i].live) { events[i] = (struct event){1, -1}; *made = &events[i]; return 0; }
    return 1;
}

static void mark(struct event *event, struct stream *stream) {
    if (tokens == room) passed_at = realloc(passed_at, sizeof(long) * (size_t)(room = room * 2 + 1024));
    passed_at[tokens] = 0;
    event->token = tokens++;
    put(stream, (struct op){.kind = MARK, .token = event->token});
}

static void hold(struct stream *stream, const struct event *event) {
    if (event->token >= 0) put(stream, (struct op){.kind = HOLD, .token = event->token});
}

static int has_passed(const struct event *event) { fake_step(); return event->token < 0 || passed_at[event->token]; }
static int is_empty(const struct stream *stream) { fake_step(); return !stream->first; }

static float between(const struct event *begins, const struct event *ends) {
    return (float)(passed_at[ends->token] - passed_at[begins->token]);
}

static int is_locked(const char *address, size_t bytes) {
    for (int i = 0; i < RANGES; i++)
        if (locked[i].address && address >= locked[i].address && address + bytes <= locked[i].address + locked[i].bytes)
            return 1;
    return 0;
}

static void copy(char *to, const char *from, size_t width, size_t pitch, size_t rows, int to_host, struct stream *on) {
    put(on, (struct op){.kind = COPY, .to = to, .from = from, .width = width, .pitch = pitch, .rows = rows});
    if (!is_locked(to_host ? to : from, width * rows))
        while (on->first && fake_step() > 0) { }
}

static int lock(char *address, size_t bytes, int allocated) {
    for (int i = 0; i < RANGES; i++)
        if (!locked[i].address) { locked[i] = (struct range){address, bytes, allocated}; return 0; }
    return 1;
}

static int is_used(const struct range *range) {
    for (int i = 0; i < STREAMS; i++)
        for (const struct op *op = streams[i].first; op; op = op->next)
            if (op->kind == COPY && op->to >= range->address && op->to < range->address + range->bytes) return 1;
    return 0;
}

static int unlock(const char *address, int allocated) {
    for (int i = 0; i < RANGES; i++)
        if (locked[i].address == address && locked[i].allocated == allocated) {
            if (is_used(&locked[i])) return 1;
            if (allocated) free(locked[i].address);
            locked[i].address = NULL;
            return 0;
        }
    return 1;
}

/* ------------------------------------------------------------ libascendcl */

#define NO_CONTEXT 107002
#define WRONG 107000
#define ACL do { ENTER; CHECK(context_of_thread == &contexts[0], NO_CONTEXT); } while (0)

EXPORT const char *aclGetRecentErrMsg(void) {
    const char *text = last_error ? "EE9999: inner error.\n  TraceBack (most recent call last)" : "";
    last_error = 0;
    return text;
}
EXPORT int aclrtSetDevice(int32_t device) { ENTER; context_of_thread = &contexts[device != 0]; return 0; }
EXPORT int aclrtGetCurrentContext(void **context) {
    ENTER;
    if (!context_of_thread) return last_error = NO_CONTEXT;
    *context = context_of_thread;
    return 0;
}
EXPORT int aclrtSetCurrentContext(void *context) {
    ENTER;
    CHECK(context, WRONG);
    context_of_thread = context;
    return 0;
}
EXPORT int aclrtCreateStream(void **made) { ACL; return make_stream(made); }
EXPORT int aclrtDestroyStream(struct stream *stream) {
    ACL;
    CHECK(STREAM(stream) && !stream->first, WRONG);
    stream->live = 0;
    return 0;
}
EXPORT int aclrtSynchronizeStreamWithTimeout(struct stream *stream, int32_t timeout) {
    ACL;
    CHECK(STREAM(stream) && (timeout > 0 || timeout == -1), WRONG);
    while (!is_empty(stream)) if (stopped) return last_error = 507046;
    return 0;
}
EXPORT int aclrtCreateEventExWithFlag(void **made, uint32_t flag) {
    ACL;
    CHECK(flag == 9, WRONG);
    return make_event(made);
}
EXPORT int aclrtDestroyEvent(struct event *event) { ACL; CHECK(EVENT(event), WRONG); event->live = 0; return 0; }
EXPORT int aclrtRecordEvent(struct event *event, struct stream *stream) {
    ACL;
    CHECK(EVENT(event) && STREAM(stream), WRONG);
    mark(event, stream);
    return 0;
}
EXPORT int aclrtStreamWaitEvent(struct stream *stream, struct event *event) {
    ACL;
    CHECK(EVENT(event) && STREAM(stream), WRONG);
    hold(stream, event);
    return 0;
}
EXPORT int aclrtQueryEventStatus(struct event *event, int *status) {
    ACL;
    CHECK(EVENT(event), WRONG);
    *status = has_passed(event) != 0;
    return 0;
}
EXPORT int aclrtEventElapsedTime(float *length, struct event *begins, struct event *ends) {
    ACL;
    CHECK(EVENT(begins) && EVENT(ends) && passed_at[begins->token] && passed_at[ends->token], WRONG);
    *length = between(begins, ends);
    return 0;
}
EXPORT int aclrtMemcpyAsync(char *to, size_t most, const char *from, size_t bytes, int kind, struct stream *stream) {
    ACL;
    CHECK(STREAM(stream) && bytes <= most && (kind == 1 || kind == 2), WRONG);
    copy(to, from, bytes, bytes, 1, kind == 2, stream);
    return 0;
}
EXPORT int aclrtMemcpy2dAsync(char *to, size_t to_pitch, const char *from, size_t pitch, size_t width, size_t rows,
                              int kind, struct stream *stream) {
    ACL;
    CHECK(STREAM(stream) && width == to_pitch && width <= pitch && kind == 2, WRONG);
    copy(to, from, width, pitch, rows, 1, stream);
    return 0;
}
#ifndef OLD_CANN
EXPORT int aclrtHostRegisterV2(char *address, uint64_t bytes, uint32_t flag) {
    ACL;
    CHECK(flag == 0x10000000 && (uintptr_t)address % 4096 == 0, WRONG);
    return lock(address, bytes, 0);
}
EXPORT int aclrtHostUnregister(char *address) { ACL; CHECK(!unlock(address, 0), WRONG); return 0; }
#endif
EXPORT int aclrtMallocHost(void **made, size_t bytes) { ACL; return lock(*made = malloc(bytes), bytes, 1); }
EXPORT int aclrtFreeHost(char *address) { ACL; CHECK(!unlock(address, 1), WRONG); return 0; }

/* ------------------------------------------------------------ libcudart */

#define INVALID 1
#define CUDA do { ENTER; CHECK(device_of_thread == 0, 400); } while (0)

EXPORT const char *cudaGetErrorString(int code) { return code == 700 ? "an illegal memory access" : "something else"; }
EXPORT int cudaGetLastError(void) { int code = last_error; last_error = 0; return code; }
EXPORT int cudaGetDevice(int *device) { ENTER; *device = device_of_thread; return 0; }
EXPORT int cudaSetDevice(int device) { ENTER; device_of_thread = device; return 0; }
EXPORT int cudaStreamCreateWithFlags(void **made, unsigned flags) {
    CUDA;
    CHECK(flags == 1, INVALID);
    return make_stream(made);
}
EXPORT int cudaStreamDestroy(struct stream *stream) {
    CUDA;
    CHECK(STREAM(stream) && !stream->first, INVALID);
    stream->live = 0;
    return 0;
}
EXPORT int cudaStreamQuery(struct stream *stream) {
    CUDA;
    CHECK(STREAM(stream), INVALID);
    return is_empty(stream) ? 0 : (last_error = 600);
}
EXPORT int cudaStreamWaitEvent(struct stream *stream, struct event *event, unsigned flags) {
    CUDA;
    CHECK(EVENT(event) && STREAM(stream) && !flags, INVALID);
    hold(stream, event);
    return 0;
}
EXPORT int cudaEventCreateWithFlags(void **made, unsigned flags) {
    CUDA;
    CHECK(!flags, INVALID);
    return make_event(made);
}
EXPORT int cudaEventDestroy(struct event *event) { CUDA; CHECK(EVENT(event), INVALID); event->live = 0; return 0; }
EXPORT int cudaEventRecord(struct event *event, struct stream *stream) {
    CUDA;
    CHECK(EVENT(event) && STREAM(stream), INVALID);
    mark(event, stream);
    return 0;
}
EXPORT int cudaEventQuery(struct event *event) {
    CUDA;
    CHECK(EVENT(event), INVALID);
    return has_passed(event) ? 0 : (last_error = 600);
}
EXPORT int cudaEventElapsedTime(float *length, struct event *begins, struct event *ends) {
    CUDA;
    CHECK(EVENT(begins) && EVENT(ends) && passed_at[begins->token] && passed_at[ends->token], INVALID);
    *length = between(begins, ends);
    return 0;
}
EXPORT int cudaMemcpyAsync(char *to, const char *from, size_t bytes, int kind, struct stream *stream) {
    CUDA;
    CHECK(STREAM(stream) && (kind == 1 || kind == 2), INVALID);
    copy(to, from, bytes, bytes, 1, kind == 2, stream);
    return 0;
}
EXPORT int cudaMemcpy2DAsync(char *to, size_t to_pitch, const char *from, size_t pitch, size_t width, size_t rows,
                             int kind, struct stream *stream) {
    CUDA;
    CHECK(STREAM(stream) && width == to_pitch && width <= pitch && kind == 2, INVALID);
    copy(to, from, width, pitch, rows, 1, stream);
    return 0;
}
EXPORT int cudaHostRegister(char *address, size_t bytes, unsigned flags) {
    CUDA;
    CHECK(!flags && (uintptr_t)address % 4096 == 0, INVALID);
    return lock(address, bytes, 0);
}
EXPORT int cudaHostUnregister(char *address) { CUDA; CHECK(!unlock(address, 0), INVALID); return 0; }
EXPORT int cudaMallocHost(void **made, size_t bytes) { CUDA; return lock(*made = malloc(bytes), bytes, 1); }
EXPORT int cudaFreeHost(char *address) { CUDA; CHECK(!unlock(address, 1), INVALID); return 0; }
