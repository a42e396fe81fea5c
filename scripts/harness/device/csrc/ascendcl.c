/* The libascendcl functions. Signatures and codes follow acl/acl_rt.h and the AscendCL API reference of CANN.
 * OLD_CANN leaves out the optional ones. */
#include "internal.h"

#include <stdio.h>

#define CONTEXT_BASE 0x53000000000

static const int CODES[] = {
    [SIM_INVALID] = 107000,     /* ACL_ERROR_RT_PARAM_INVALID */
    [SIM_BAD_HANDLE] = 107003,  /* ACL_ERROR_RT_STREAM_CONTEXT */
    [SIM_NOT_READY] = 107000,
    [SIM_NO_MEMORY] = 207001,   /* ACL_ERROR_RT_MEMORY_ALLOCATION */
    [SIM_UNSUPPORTED] = 207000, /* ACL_ERROR_RT_FEATURE_NOT_SUPPORT */
    [SIM_NO_CONTEXT] = 107002,  /* ACL_ERROR_RT_CONTEXT_NULL */
    [SIM_FORKED] = 507899,      /* ACL_ERROR_RT_DRV_INTERNAL_ERROR */
    [SIM_CAPTURING] = 107030,   /* ACL_ERROR_RT_CAPTURE_MODE_NOT_SUPPORT */
    [SIM_TIMEOUT] = 507046,     /* ACL_ERROR_RT_STREAM_SYNC_TIMEOUT */
    [SIM_TRANSIENT] = 507000,   /* ACL_ERROR_RT_INTERNAL_ERROR */
    [SIM_STICKY] = 507015,      /* ACL_ERROR_RT_AICORE_EXCEPTION */
};

/* The report of a failed device goes to the first thread that queries, waits or enqueues (Context::PopContextErrMsg).
 * Assumption: here every call fails after a crash, so any call takes it. */
static void claim_report(void) {
    if (sim.crashed && !sim.report_owner) sim.report_owner = this_thread();
}

static const char *read_report(void) {
    static __thread char text[sizeof sim.report];
    if (sim.report_owner != this_thread() || !*sim.report) return NULL;
    snprintf(text, sizeof text, "%s", sim.report);
    *sim.report = 0;
    return text;
}

static int finish(int status) {
    if (status) this_thread()->acl_error = CODES[status];
    if (status == SIM_STICKY) claim_report();
    return CODES[leave(status)];
}

#define TRY(expression)                    \
    do {                                   \
        int status = (expression);         \
        if (status) return finish(status); \
    } while (0)
#define DEVICE (this_thread()->context)
/* A thread must set a context before it uses the device (aclrtSetCurrentContext; ACL_ERROR_RT_CONTEXT_NULL). */
#define ENTER TRY(enter(__func__)); TRY(DEVICE >= 0 ? SIM_OK : misuse(SIM_NO_CONTEXT, "the thread has no context"))
#define ENTER_UNSAFE ENTER; TRY(check_capture())
#define REQUIRE(condition, message) TRY((condition) ? SIM_OK : misuse(SIM_INVALID, message))

/* A stream can be used only in the context that created it (ACL_ERROR_RT_STREAM_CONTEXT). */
static struct stream *own_stream(void *handle) {
    struct stream *stream = find_stream(handle, DEVICE);
    return stream && stream->device == DEVICE ? stream : NULL;
}

/* A call's own message is per thread by default, and reading it clears it (aclGetRecentErrMsg). */
SIM_API const char *aclGetRecentErrMsg(void) {
    pthread_mutex_lock(&lock);
    const char *report = read_report();
    pthread_mutex_unlock(&lock);
    int code = this_thread()->acl_error;
    this_thread()->acl_error = 0;
    if (report) return report;
    return code ? "EE9999: inner error.\n  TraceBack (most recent call last)" : NULL;
}

void sim_set_report(const char *text) {
    pthread_mutex_lock(&lock);
    snprintf(sim.report, sizeof sim.report, "%s", text);
    pthread_mutex_unlock(&lock);
}

const char *sim_take_report(void) {
    pthread_mutex_lock(&lock);
    claim_report();
    const char *report = read_report();
    pthread_mutex_unlock(&lock);
    return report;
}

/* ------------------------------------------------------------ devices and contexts */

SIM_API int aclrtSetDevice(int32_t device) {
    TRY(enter(__func__));
    REQUIRE(device >= 0 && device < sim.config.devices, "unknown device");
    DEVICE = device;
    return finish(SIM_OK);
}

SIM_API int aclrtGetDevice(int32_t *device) {
    TRY(enter(__func__));
    if (DEVICE >= 0) *device = DEVICE;
    return finish(DEVICE < 0 ? SIM_NO_CONTEXT : SIM_OK);
}

SIM_API int aclrtGetCurrentContext(void **context) {
    TRY(enter(__func__));
    if (DEVICE >= 0) *context = (void *)(CONTEXT_BASE + (uintptr_t)DEVICE);
    return finish(DEVICE < 0 ? SIM_NO_CONTEXT : SIM_OK);
}

SIM_API int aclrtSetCurrentContext(void *context) {
    TRY(enter(__func__));
    REQUIRE((uintptr_t)context - CONTEXT_BASE < (uintptr_t)sim.config.devices, "unknown context");
    DEVICE = (int)((uintptr_t)context - CONTEXT_BASE);
    return finish(SIM_OK);
}

/* ------------------------------------------------------------ streams and events */

SIM_API int aclrtCreateStream(void **stream) {
    ENTER;
    *stream = new_stream(DEVICE, true)->handle;
    return finish(SIM_OK);
}

SIM_API int aclrtDestroyStream(void *stream) {
    ENTER;
    return finish(destroy_stream(own_stream(stream)));
}

SIM_API int aclrtCreateEventExWithFlag(void **event, uint32_t flag) {
    ENTER;
    REQUIRE(flag == 9, "waits and timestamps need ACL_EVENT_SYNC | ACL_EVENT_TIME_LINE");
    *event = new_event(DEVICE);
    return finish(SIM_OK);
}

SIM_API int aclrtDestroyEvent(void *event) {
    ENTER;
    return finish(destroy_event(event));
}

SIM_API int aclrtRecordEvent(void *event, void *stream) {
    ENTER;
    return finish(record_event(find_event(event), own_stream(stream)));
}

/* Unlike on CUDA, the event must be on the stream's device (CANN 9.0 programming guide, stream and event behavior). */
SIM_API int aclrtStreamWaitEvent(void *stream, void *event) {
    ENTER;
    REQUIRE(!find_event(event) || find_event(event)->device == DEVICE, "the event belongs to another device");
    return finish(wait_event(own_stream(stream), find_event(event)));
}

SIM_API int aclrtQueryEventStatus(void *event, int *complete) {
    ENTER_UNSAFE;
    int status = query_event(find_event(event));
    *complete = status == SIM_OK;
    return finish(status == SIM_NOT_READY ? SIM_OK : status);
}

/* Assumption: the events may be on different streams. The reference records both on one (aclrtEventElapsedTime), but
 * the runtime's source only subtracts their timestamps (Event::ElapsedTime). */
SIM_API int aclrtEventElapsedTime(float *milliseconds, void *start, void *end) {
    ENTER;
    return finish(elapsed_ms(milliseconds, find_event(start), find_event(end)));
}

/* ------------------------------------------------------------ copies and memory */

/* Assumption: addresses need no alignment. The current C reference requires none (aclrtMemcpyAsync), but that of
 * CANN 8.0 and the Python reference (acl.rt.memcpy_async) require 64 bytes. */
SIM_API int aclrtMemcpyAsync(void *to, size_t capacity, const void *from, size_t nbytes, int kind, void *stream) {
    ENTER;
    REQUIRE(nbytes <= capacity, "count exceeds destMax");
    return finish(enqueue_copy((struct copy){to, from, nbytes, 1, nbytes, nbytes, kind}, own_stream(stream)));
}

/* Only some models also copy within the device (aclrtMemcpy2dAsync). Assumption: an empty copy is an error. */
SIM_API int aclrtMemcpy2dAsync(void *to, size_t to_pitch, const void *from, size_t from_pitch, size_t width,
                               size_t rows, int kind, void *stream) {
    ENTER;
    REQUIRE(width && rows && (kind == 1 || kind == 2), "only nonempty copies between host and device are supported");
    return finish(enqueue_copy((struct copy){to, from, width, rows, to_pitch, from_pitch, kind}, own_stream(stream)));
}

SIM_API int aclrtMallocHost(void **address, size_t nbytes) {
    ENTER;
    return finish(allocate_host(address, nbytes, -1));
}

/* Freeing does not wait for the device (aclrtFreeHost, aclrtFree). Assumption: neither does aclrtHostUnregister. */
SIM_API int aclrtFreeHost(void *address) {
    ENTER;
    return finish(release(address, HOST_ALLOCATION, true));
}

SIM_API int aclrtMalloc(void **address, size_t nbytes, int policy) {
    ENTER;
    REQUIRE(nbytes && policy >= 0 && policy <= 2, "the size is 0 or the policy is unknown");
    return finish((*address = allocate_device(DEVICE, NULL, NULL, nbytes, true)) ? SIM_OK : SIM_NO_MEMORY);
}

SIM_API int aclrtFree(void *address) {
    ENTER;
    return finish(release(address, DEVICE_MEMORY, true));
}

#ifndef OLD_CANN
SIM_API int aclrtHostRegisterV2(void *address, uint64_t nbytes, uint32_t flag) {
    ENTER;
    /* On some drivers, ApiImpl::HostRegisterV2 only records a range that is not also mapped. */
    REQUIRE(flag == 0x10000002, "the flags are not ACL_HOST_REG_PINNED | ACL_HOST_REG_MAPPED");
    return finish(register_host(address, nbytes, -1));
}

SIM_API int aclrtHostUnregister(void *address) {
    ENTER;
    return finish(release(address, REGISTERED, true));
}

SIM_API int aclmdlRICaptureThreadExchangeMode(int *mode) {
    ENTER;
    REQUIRE(*mode >= 0 && *mode <= 2, "unknown capture mode");
    int before = this_thread()->capture_mode;
    this_thread()->capture_mode = *mode;
    *mode = before;
    return finish(SIM_OK);
}

SIM_API int aclrtDeviceGetPCIBusId(int32_t device, char *bus_id, int32_t length) {
    ENTER;
    snprintf(bus_id, (size_t)length, "0000:%02x:00.0", 0xCA + device);
    return finish(SIM_OK);
}
#endif
