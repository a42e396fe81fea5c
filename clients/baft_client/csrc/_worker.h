/* Engine internals shared by _worker.c (thread, flush, cancel, fork) and _windows.c (scheduling and statistics). The
 * memory access protocol is described at the top of _worker.c. */
#ifndef BAFT_WORKER_H
#define BAFT_WORKER_H

#include <pthread.h>

#include "_engine.h"

#define LANES 2    /* the copy thread and one helper */
#define BUDGETS 64 /* windows that can be opened while the thread is reading one budget */

typedef struct {
    baft_hash hash;
    _Atomic int state;
    size_t chunk, at; /* at: bytes of the chunk processed so far in this pass */
    bool comparing;   /* this pass only hashes the source, to compare it with the expected digest */
} lane;

/* The mutation check of one segment. */
typedef struct {
    uint64_t canary;          /* its record at the step boundary */
    _Atomic uint64_t present; /* bytes in the destination so far */
} segment_check;

/* Permission to copy one block. See baft_next_block. */
typedef struct {
    int kind;        /* BAFT_INSIDE, BAFT_OUTSIDE, BAFT_FENCE */
    int32_t window;  /* window number; -2 - index for a timed window; -1 for none */
    bool is_timed;   /* whether it is a timed window */
    uint64_t serial; /* distinguishes windows that have the same number */
    uint64_t n;      /* maximum size of the block in bytes */
    uint64_t pace;   /* rate limit in bytes per second, or 0 */
} grant;

/* The spans of one thread. The lock is held for nanoseconds, and the reader gives up on a descheduled writer. */
typedef struct {
    _Atomic uint32_t locked;
    baft_span ring[BAFT_SPANS];
    uint64_t head, tail;  /* total spans written and read */
    uint64_t serial, job; /* identify the newest span */
    _Atomic uint64_t lost;
} span_log;

typedef struct {
    uint64_t begin, end, bytes;
} timed_window;

typedef struct timed_list {
    struct timed_list *before; /* superseded lists of this copy, freed when the thread is idle */
    uint64_t serial;
    size_t count;
    timed_window windows[];
} timed_list;

struct baft_engine {
    lane lanes[LANES];
    unsigned char *page;
    pthread_t thread;
    int nice;
    uint64_t throttle;
    bool hold;
    baft_engine *next; /* registry of all engines, for fork */

    _Atomic uint32_t armed, busy, paused, quit, absent, sleeping, flushing;
    _Atomic uint32_t done_futex, done_waiters; /* done_futex changes when a copy ends */
    _Atomic uint64_t job;

    pthread_mutex_t control; /* serializes start, cancel and stop: the I/O thread may cancel at any time */
    baft_table *table;
    uint8_t *destination, *digests;
    uint8_t *expected; /* per chunk, the digest of what the destination holds; zero if it is to be overwritten */
    size_t digest_capacity, nchunks;
    _Atomic size_t cursor, done_chunks;
    _Atomic uint64_t done_bytes, total, unchanged;
    _Atomic uint32_t done;

    bool checked;          /* whether the copy has a canary */
    segment_check *checks; /* one per segment */
    size_t check_capacity;
    _Atomic int64_t mutated; /* the first segment that failed its check, or -1 */

    bool populate; /* the destination is not in the page tables yet */

    /* written by the threads that open windows */
    _Atomic uint64_t serial;           /* serial of the newest window */
    _Atomic uint64_t budgets[BUDGETS]; /* indexed by serial, so that a reader gets the matching budget */
    _Atomic uint64_t first;            /* serial when the copy was armed */
    _Atomic(timed_list *) timed;       /* the active list */
    timed_list *lists;                 /* all lists of this copy, newest first */
    uint64_t timed_lists;              /* number of lists created so far */
    _Atomic uint64_t copied[BAFT_KINDS]; /* bytes of the latest copy: in windows, outside, in flush */

    /* private to the copy thread */
    uint64_t spent_serial, spent; /* the newest window seen, and the bytes copied in it */
    uint64_t timed_serial, timed_spent;
    size_t timed_at;
    uint64_t pace_until, pace_last;
    bool was_unpaced; /* unthrottled blocks were copied since the last rate-limited one */
    uint64_t wake; /* when to retry, or 0 to wait for a gate change */

    span_log span_logs[LANES];
};

static inline uint32_t mode_of(baft_engine *e) { return atomic_load(BAFT_WORD4(e->page, gate)) & 15; }

#define KEEP UINT32_MAX
/* Set the gate's mode, or with KEEP only increment its counter. If `wake`, wake the thread if it has bytes to copy.
 * A flush keeps its mode, so windows that another thread opens or closes cannot end it. */
void baft_change_gate(baft_engine *e, uint32_t mode, bool wake);

/* Grant the next block of up to `want` bytes. If none is allowed, return false and set e->wake to the retry time. */
bool baft_next_block(baft_engine *e, uint64_t now, uint64_t want, grant *g);
/* Count the block against its window's budget. */
void baft_spend(baft_engine *e, const grant *g);
/* Clear the previous copy's windows. Called by `start` while the thread is idle. */
void baft_reset_windows(baft_engine *e);
void baft_free_windows(baft_engine *e);

/* Record that g->n bytes were copied from `begin` to `end`. Only the log's own thread calls this, and before it
 * marks the chunk as done, so all spans are available once a copy is done. */
void baft_span_add(span_log *spans, const grant *g, uint64_t job, uint64_t begin, uint64_t end);

#endif
