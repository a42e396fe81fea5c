/* Streams and events. Handles are never reused, so any use after destruction is caught. */
#include "internal.h"

#define STREAM_BASE 0x51000000000
/* Real handles are pointers. PyTorch takes an odd one for the ID of one of its own streams (c10/cuda/CUDAStream.cpp). */
#define STREAM_ALIGNMENT 16
#define EVENT_BASE 0x52000000000

static struct vector events; /* struct event *, NULL once destroyed */
static uintptr_t streams_made, first_event;
static int64_t marks_made;

struct stream *new_stream(int device, bool runtime_owned) {
    struct stream *stream = calloc(1, sizeof *stream);
    stream->handle = (void *)(STREAM_BASE + STREAM_ALIGNMENT * streams_made++);
    stream->device = device;
    stream->runtime_owned = runtime_owned;
    stream->next = sim.streams;
    sim.state.streams += runtime_owned;
    return sim.streams = stream;
}

/* A null handle is the default stream of `device`. */
struct stream *find_stream(void *handle, int device) {
    if (!handle) return sim.defaults[device];
    for (struct stream *stream = sim.streams; stream; stream = stream->next)
        if (stream->handle == handle) return stream;
    return NULL;
}

/* AscendCL requires an idle stream, and blocks on a busy one (aclrtDestroyStream). Stricter on CUDA, which defers the
 * destruction (cudaStreamDestroy). */
int destroy_stream(struct stream *stream) {
    if (!stream || !stream->runtime_owned) return misuse(SIM_BAD_HANDLE, "not a stream that the caller created");
    if (stream->first) return misuse(SIM_INVALID, "the stream has pending work");
    struct stream **link = &sim.streams;
    while (*link != stream) link = &(*link)->next;
    *link = stream->next;
    free(stream);
    sim.state.streams--;
    return SIM_OK;
}

void *new_event(int device) {
    struct event *event = calloc(1, sizeof *event);
    event->device = device;
    append(&events, &event, sizeof event);
    sim.state.events++;
    return (void *)(EVENT_BASE + first_event + events.length - 1);
}

static size_t event_index(void *handle) { return (uintptr_t)handle - EVENT_BASE - first_event; }

struct event *find_event(void *handle) {
    return event_index(handle) < events.length ? AT(events, struct event *, event_index(handle)) : NULL;
}

/* An incomplete event may be destroyed, and is released once it completes (cudaEventDestroy, aclrtDestroyEvent). */
int destroy_event(void *handle) {
    struct event *event = find_event(handle);
    if (!event) return misuse(SIM_BAD_HANDLE, "unknown event");
    drop_mark(event->mark);
    free(event);
    AT(events, struct event *, event_index(handle)) = NULL;
    sim.state.events--;
    return SIM_OK;
}

struct mark *new_mark(void) {
    struct mark *mark = calloc(1, sizeof *mark);
    mark->id = ++marks_made;
    mark->references = 1;
    return mark;
}

void drop_mark(struct mark *mark) {
    if (mark && !--mark->references) free(mark);
}

static int check_pair(const struct event *event, struct stream *stream) {
    if (!event || !stream) return misuse(SIM_BAD_HANDLE, "unknown %s", event ? "stream" : "event");
    if (stream == sim.capturing) return misuse(SIM_CAPTURING, "the operation would become part of a captured graph");
    return reserve(stream);
}

/* The event and the stream must be on the same device (cuda_runtime_api.h, cudaEventRecord). */
int record_event(struct event *event, struct stream *stream) {
    int status = check_pair(event, stream);
    if (status) return status;
    if (event->device != stream->device) return misuse(SIM_BAD_HANDLE, "the event belongs to another device");
    drop_mark(event->mark);
    event->mark = enqueue(stream, SIM_RECORD, 0)->mark = new_mark();
    event->mark->references++;
    return SIM_OK;
}

/* A wait uses the latest record at the time of the call, and an event without one is complete (cudaEventRecord). */
int wait_event(struct stream *stream, struct event *event) {
    int status = check_pair(event, stream);
    if (!status && event->mark) (enqueue(stream, SIM_WAIT, 0)->mark = event->mark)->references++;
    return status;
}

/* Seeded mode: a query advances the device, the more so the longer the thread has been polling. */
static void advance_for_query(void) {
    for (long steps = this_thread()->polls + 1; steps > 0 && step(); steps--) {}
}

static int report_query(bool done, int64_t subject) {
    struct thread *thread = this_thread();
    if (sim.crashed) return SIM_STICKY;
    if (subject && thread->polled == subject) COUNT(repeated_polls, 1);
    thread->polled = done ? 0 : subject;
    thread->polls = done ? 0 : thread->polls + 1;
    return done ? SIM_OK : SIM_NOT_READY;
}

int query_event(struct event *event) {
    if (!event) return misuse(SIM_BAD_HANDLE, "unknown event");
    struct mark *mark = event->mark;
    if (!mark) return SIM_OK;
    mark->references++; /* a step releases the lock */
    advance_for_query();
    int status = report_query(mark->done, mark->id);
    drop_mark(mark);
    return status;
}

int query_stream(struct stream *stream) {
    if (!stream) return misuse(SIM_BAD_HANDLE, "unknown stream");
    advance_for_query();
    return report_query(!stream->first, -(int64_t)(uintptr_t)stream->handle);
}

/* Both events must be recorded, complete and on one device (cudaEventElapsedTime; Programming Guide, "Stream and Event
 * Behavior"). */
int elapsed_ms(float *milliseconds, struct event *start, struct event *end) {
    if (!start || !end || !start->mark || !end->mark) return misuse(SIM_BAD_HANDLE, "unknown or unrecorded event");
    if (start->untimed || end->untimed) return misuse(SIM_BAD_HANDLE, "an event was created without timing");
    if (start->device != end->device) return misuse(SIM_BAD_HANDLE, "the events are on different devices");
    if (!start->mark->done || !end->mark->done) return misuse(SIM_NOT_READY, "an event is not complete");
    *milliseconds = (float)((double)(end->mark->time - start->mark->time) / 1e6);
    return SIM_OK;
}

/* Old streams are not freed, since a thread of the previous test may still be blocked on one. */
void reset_streams(void) {
    for (size_t i = 0; i < events.length; i++)
        if (AT(events, struct event *, i)) destroy_event((void *)(EVENT_BASE + first_event + i));
    first_event += events.length;
    events.length = 0;
}
