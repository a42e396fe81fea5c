/* The copy thread: gate, flush, cancel and fork handling. Windows, budgets and rate limits are in _windows.c.
 *
 * Memory access protocol. A thread increments `busy`, then checks that it is permitted (`armed`, not `paused`, and
 * the gate is open or timed windows exist), and only then copies one block. To revoke permission, a caller clears it
 * first and then waits for `busy` to reach 0. These operations are sequentially consistent, so at least one side
 * sees the other. The gate is in the control page, which other processes can write, but `armed` and `paused` are
 * private: no page contents can make the thread access memory that this process did not arm. Closing a window
 * revokes nothing. The current block finishes and the copy stays armed, so a caller must cancel before it frees
 * memory. Windows, budgets, rate limits and the clock only decide when a permitted block is copied, its size, and
 * how it is counted.
 *
 * The gate word has the mode in its low four bits and a change counter above them. The thread sleeps on it, and
 * every relevant event changes it, so no wakeup is lost. The thread is not woken if it has nothing that it may copy.
 * During a flush, the calling thread copies chunks too. A partly copied chunk is "parked" in its lane, and the next
 * available thread continues it.
 *
 * A chunk with an expected digest is first only hashed. If the digests match, it is done. Otherwise its expected
 * digest is cleared and a second pass copies it. Both passes are gated and counted alike.
 *
 * A block is checked for mutations before its bytes are counted, so the control page never reports an unchecked copy
 * as complete. A write that is undone before the staging barrier leaves no trace in the source, so there are three
 * checks. The source is sampled before and after each block, because a window can copy a part of a tensor that has no
 * sample. A block whose copy was slow is compared with its source. Finally, each tensor's finished copy is sampled.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <linux/futex.h>
#include <sched.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "_worker.h"

enum { LANE_FREE, LANE_TAKEN, LANE_PARKED };
#define MAX_SLEEP 60000000000 /* ns; upper bound on a sleep until the next timed window */
#define SLICE 20000000 /* scheduler slice in ns; kernel defaults are at most 3 ms */
#define SLOW_BLOCK 250000 /* ns; a block that took longer, about ten times the usual, is compared with its source */
#ifndef MADV_POPULATE_READ
#define MADV_POPULATE_READ 22 /* Linux 5.14 */
#endif

static void pause_ns(long ns) { nanosleep(&(struct timespec){0, ns}, NULL); }

/* Wait for `ns`, or indefinitely if ns < 0. The page is shared between processes, but only this process's threads
 * wait on it. Private futexes are therefore enough, and save the kernel a page lookup (0.2 us per window). */
static void futex_wait(_Atomic uint32_t *word, uint32_t value, int64_t ns) {
    struct timespec t = {ns / 1000000000, ns % 1000000000};
    syscall(SYS_futex, word, FUTEX_WAIT_PRIVATE, value, ns < 0 ? NULL : &t, NULL, 0);
}

static void futex_wake(_Atomic uint32_t *word) { syscall(SYS_futex, word, FUTEX_WAKE_PRIVATE, INT32_MAX, NULL, NULL, 0); }

static void publish_state(baft_engine *e, uint32_t state) {
    atomic_store_explicit(BAFT_WORD4(e->page, engine), state, memory_order_release);
}

void baft_change_gate(baft_engine *e, uint32_t mode, bool wake) {
    _Atomic uint32_t *gate = BAFT_WORD4(e->page, gate);
    uint32_t old = atomic_load(gate), new;
    do {
        bool keep = mode == KEEP || ((old & 15) == BAFT_FLUSH && atomic_load(&e->flushing));
        new = ((old >> 4) + 1) << 4 | (keep ? old & 15 : mode);
    } while (!atomic_compare_exchange_weak(gate, &old, new));
    bool was = (old & 15) == BAFT_OPEN || (old & 15) == BAFT_WINDOW, is = (new & 15) == BAFT_OPEN || (new & 15) == BAFT_WINDOW;
    if (is && !was) atomic_fetch_add(BAFT_WORD8(e->page, window_opened), 1);
    if (was && !is) atomic_fetch_add(BAFT_WORD8(e->page, window_closed), 1);
    /* Arming a copy checks the gate afterward, so a wakeup skipped here because no copy is armed happens there. */
    if (wake && baft_engine_pending(e) && atomic_load(&e->sleeping)) futex_wake(gate);
}

static void sleep_on_gate(baft_engine *e, uint32_t word, int64_t ns) {
    atomic_store(&e->sleeping, 1);
    futex_wait(BAFT_WORD4(e->page, gate), word, ns);
    atomic_store(&e->sleeping, 0);
}

static bool permitted(baft_engine *e) {
    uint32_t mode = mode_of(e);
    bool gate = (mode != BAFT_CLOSED && mode <= BAFT_GATE_OUTSIDE) || atomic_load(&e->timed);
    return gate && atomic_load(&e->armed) && !atomic_load(&e->paused);
}

static bool enter(baft_engine *e) {
    atomic_fetch_add(&e->busy, 1);
    if (permitted(e)) return true;
    atomic_fetch_sub(&e->busy, 1);
    return false;
}

static void leave(baft_engine *e) { atomic_fetch_sub(&e->busy, 1); }

static void wait_until_idle(baft_engine *e) {
    /* This takes at most one block (about 30 us), unless the other thread is descheduled. */
    for (int i = 0; atomic_load(&e->busy); i++) {
        if (i < 200) atomic_signal_fence(memory_order_seq_cst);
        else if (i < 220) sched_yield();
        else pause_ns(20000);
    }
}

/* ------------------------------------------------------------------ copying */

static void begin_pass(baft_engine *e, lane *l) {
    static const uint8_t none[BAFT_DIGEST];
    l->at = 0;
    l->comparing = memcmp(e->expected + l->chunk * BAFT_DIGEST, none, BAFT_DIGEST) != 0;
    baft_cpu->hash_reset(&l->hash);
}

static lane *take_lane(baft_engine *e) {
    for (int i = 0; i < LANES; i++) {
        int parked = LANE_PARKED;
        if (atomic_compare_exchange_strong(&e->lanes[i].state, &parked, LANE_TAKEN)) return &e->lanes[i];
    }
    if (atomic_load_explicit(&e->cursor, memory_order_relaxed) >= e->table->nchunks) return NULL;
    for (int i = 0; i < LANES; i++) {
        int free_lane = LANE_FREE;
        if (!atomic_compare_exchange_strong(&e->lanes[i].state, &free_lane, LANE_TAKEN)) continue;
        lane *l = &e->lanes[i];
        l->chunk = atomic_fetch_add(&e->cursor, 1);
        if (l->chunk < e->table->nchunks) {
            begin_pass(e, l);
            return l;
        }
        atomic_store(&l->state, LANE_FREE);
        return NULL;
    }
    return NULL;
}

/* Prefault a destination range. In the first copy to each slot, taking one fault per 4 KiB was three to four times
 * slower (0.8 s instead of 0.25 s for 512 MiB on a busy host). Older kernels reject the call, and the copy then
 * faults. Read faults map tmpfs pages as writable too, and several at a time. */
static void populate(const uint8_t *begin, size_t n) {
    uintptr_t inside = (uintptr_t)sysconf(_SC_PAGESIZE) - 1, from = (uintptr_t)begin & ~inside;
    madvise((void *)from, ((uintptr_t)begin + n - from + inside) & ~inside, MADV_POPULATE_READ);
}

/* Hash the next `n` bytes of a chunk. Return how many bytes this shows to be in the destination already. */
static size_t compare_block(baft_engine *e, lane *l, const uint8_t *from, size_t n, size_t length) {
    uint8_t *found = e->digests + l->chunk * BAFT_DIGEST, *expected = e->expected + l->chunk * BAFT_DIGEST;
    baft_cpu->hash_update(&l->hash, from, n);
    l->at += n;
    if (l->at < length) return 0;
    baft_cpu->hash_finish(&l->hash, found);
    if (memcmp(found, expected, BAFT_DIGEST) == 0) {
        atomic_fetch_add_explicit(&e->unchanged, length, memory_order_relaxed);
        return length;
    }
    memset(expected, 0, BAFT_DIGEST);
    begin_pass(e, l);
    return 0;
}

static void record_mutation(baft_engine *e, size_t segment) {
    int64_t none = -1;
    atomic_compare_exchange_strong(&e->mutated, &none, (int64_t)segment);
    atomic_store(BAFT_WORD8(e->page, bytes_total), 0); /* so that the daemon does not salvage this copy */
}

/* Compare the samples of a segment's source or copy, at `address`, with those of the step boundary. */
static void check_samples(baft_engine *e, size_t segment, uint64_t address) {
    atomic_thread_fence(memory_order_acquire); /* keep the loads of the samples and of the block in order */
    if (baft_segment_canary(&e->table->segments[segment], address) != e->checks[segment].canary) record_mutation(e, segment);
    atomic_thread_fence(memory_order_acquire);
}

static void process_block(baft_engine *e, lane *l, size_t n, int kind) {
    const baft_chunk *c = &e->table->chunks[l->chunk];
    const baft_segment *s = &e->table->segments[c->segment];
    const uint8_t *from = (const uint8_t *)(uintptr_t)s->source + c->start + l->at;
    uint8_t *to = e->destination + s->offset + c->start + l->at;
    size_t present = n;
    bool comparing = l->comparing;
    if (e->populate && !comparing) populate(to, n);
    uint64_t began = now_ns();
    if (e->checked) check_samples(e, c->segment, s->source);
    if (comparing) {
        present = compare_block(e, l, from, n, c->length);
    } else {
        baft_cpu->hash_copy(&l->hash, to, from, n);
        l->at += n;
        if (l->at == c->length) baft_cpu->hash_finish(&l->hash, e->digests + l->chunk * BAFT_DIGEST);
        baft_cpu->fence(); /* nothing else orders streaming stores */
    }
    if (e->checked) {
        check_samples(e, c->segment, s->source);
        /* While this thread was descheduled, a write could have been made and undone between the two samplings. */
        if (!comparing && now_ns() - began > SLOW_BLOCK && memcmp(to, from, n)) record_mutation(e, c->segment);
        if (atomic_fetch_add(&e->checks[c->segment].present, present) + present == s->nbytes) {
            check_samples(e, c->segment, (uintptr_t)e->destination + s->offset);
        }
    }
    uint64_t of_kind = atomic_fetch_add_explicit(&e->copied[kind], n, memory_order_relaxed) + n;
    if (kind == BAFT_INSIDE) atomic_store_explicit(BAFT_WORD8(e->page, bytes_inside), of_kind, memory_order_relaxed);
    if (kind == BAFT_OUTSIDE) atomic_store_explicit(BAFT_WORD8(e->page, bytes_outside), of_kind, memory_order_relaxed);
    uint64_t copied = atomic_fetch_add_explicit(&e->done_bytes, present, memory_order_acq_rel) + present;
    atomic_store_explicit(BAFT_WORD8(e->page, bytes_copied), copied, memory_order_release);
}

static void finish_chunk(baft_engine *e, lane *l) {
    size_t all = e->table->nchunks;
    atomic_store(&l->state, LANE_FREE);
    size_t chunks = atomic_fetch_add(&e->done_chunks, 1) + 1;
    atomic_store_explicit(BAFT_WORD8(e->page, chunks_done), chunks, memory_order_release);
    if (chunks < all) return;
    /* Two threads may have published their counts in the wrong order. */
    atomic_store_explicit(BAFT_WORD8(e->page, bytes_copied), atomic_load(&e->total), memory_order_release);
    atomic_fetch_sub(&e->table->users, 1);
    atomic_store(&e->done, 1);
    publish_state(e, BAFT_DONE);
    atomic_fetch_add(&e->done_futex, 1);
    if (atomic_load(&e->done_waiters)) futex_wake(&e->done_futex);
}

enum { GO, NOTHING_LEFT, NOT_PERMITTED, NOT_NOW, HOLDING };

/* Decide whether the thread may copy the next `want` bytes, and fill in `g`. On NOT_NOW, e->wake is the retry time. */
static int may_copy(baft_engine *e, uint64_t now, uint64_t want, grant *g) {
    if (!baft_next_block(e, now, want, g)) return NOT_NOW;
    uint64_t pace = g->pace && (!e->throttle || g->pace < e->throttle) ? g->pace : e->throttle;
    if (pace) {
        /* Time spent in a window earns no credit, and a delay owed from before the window still applies. */
        if (pace != e->pace_last || (e->was_unpaced && e->pace_until < now)) e->pace_until = now;
        e->pace_last = pace, e->was_unpaced = false;
        if (now < e->pace_until) {
            if (!e->wake || e->pace_until < e->wake) e->wake = e->pace_until;
            return NOT_NOW;
        }
        /* Catch up on at most 10 ms of delay, so that idle time does not build up a burst. */
        if (e->pace_until + 10000000u < now) e->pace_until = now - 10000000u;
        e->pace_until += (uint64_t)((double)g->n * 1e9 / (double)pace);
    } else {
        e->was_unpaced = true;
    }
    baft_spend(e, g);
    return GO;
}

/* Copy blocks. Call this between enter() and leave(). `until` is the helper's deadline, or 0 in the copy thread. */
static int work(baft_engine *e, uint64_t until) {
    span_log *spans = &e->span_logs[until != 0];
    uint64_t job = atomic_load(&e->job);
    for (;;) {
        if (e->hold && atomic_load(&e->done_chunks) >= atomic_load(BAFT_WORD8(e->page, hold_at))) return HOLDING;
        lane *l = take_lane(e);
        if (!l) return NOTHING_LEFT;
        size_t length = e->table->chunks[l->chunk].length;
        uint64_t now = now_ns();
        while (l->at < length) {
            size_t want = length - l->at < BAFT_BLOCK ? length - l->at : BAFT_BLOCK;
            grant g = {BAFT_FENCE, -1, false, 0, want, 0};
            int why = permitted(e) ? until ? now < until ? GO : NOT_PERMITTED : may_copy(e, now, want, &g) : NOT_PERMITTED;
            if (why != GO) {
                atomic_store(&l->state, LANE_PARKED);
                return why;
            }
            process_block(e, l, (size_t)g.n, g.kind);
            uint64_t end = now_ns();
            baft_span_add(spans, &g, job, now, end);
            now = end;
        }
        finish_chunk(e, l);
    }
}

/* Let the calling thread run on any CPU that a thread of this process may use. It inherits the training thread's
 * mask, which OpenMP often binds to one core (KMP_AFFINITY, OMP_PROC_BIND), so it would otherwise compete with
 * training. */
static void widen_affinity(void) {
    cpu_set_t all, one;
    DIR *tasks = opendir("/proc/self/task");
    if (!tasks) return;
    CPU_ZERO(&all);
    for (struct dirent *entry; (entry = readdir(tasks));) {
        pid_t task = (pid_t)atol(entry->d_name);
        if (task > 0 && sched_getaffinity(task, sizeof one, &one) == 0) CPU_OR(&all, &all, &one);
    }
    closedir(tasks);
    if (CPU_COUNT(&all)) sched_setaffinity(0, sizeof all, &all);
}

/* Keep the calling thread's CPU share, but let any waking thread preempt it.
 *
 * With SCHED_BATCH, waking this thread does not preempt the training thread (opening the gate on busy cores
 * otherwise took 8 to 30 ms). Since Linux 6.12, a waking thread immediately preempts one with a longer slice.
 * Without the long slice, when copies kept every core busy, each pipeline message waited 0.3 ms instead of 0.08 ms,
 * about 30 times per step and on each rank in turn. Older kernels ignore the slice.
 */
static void lower_priority(void) {
    struct { /* struct sched_attr, which the C library does not declare */
        uint32_t size, policy;
        uint64_t flags;
        int32_t nice;
        uint32_t priority;
        uint64_t runtime, deadline, period;
    } attributes = {sizeof attributes, SCHED_BATCH, 0, getpriority(PRIO_PROCESS, 0), 0, SLICE, 0, 0};
    if (syscall(SYS_sched_setattr, 0, &attributes, 0)) pthread_setschedparam(pthread_self(), SCHED_BATCH, &(struct sched_param){0});
}

static void *run(void *argument) {
    baft_engine *e = argument;
    widen_affinity();
    pthread_setname_np(pthread_self(), "baft-copy");
    lower_priority();
    prctl(PR_SET_TIMERSLACK, 1ul); /* timer precision of a few microseconds instead of 50 */
    if (e->nice) setpriority(PRIO_PROCESS, (id_t)syscall(SYS_gettid), getpriority(PRIO_PROCESS, 0) + e->nice);
    for (;;) {
        uint32_t word = atomic_load(BAFT_WORD4(e->page, gate));
        if (atomic_load(&e->quit)) return NULL;
        if (atomic_load(&e->done) || !enter(e)) {
            publish_state(e, (uint32_t)baft_engine_state(e));
            sleep_on_gate(e, word, -1);
            continue;
        }
        publish_state(e, BAFT_COPYING);
        int why = work(e, 0);
        leave(e);
        if (why == NOT_NOW) {
            uint64_t now = now_ns(), early = e->wake > now ? e->wake - now : 0;
            publish_state(e, BAFT_WAITING);
            if (!e->wake) sleep_on_gate(e, word, -1);
            else if (early) sleep_on_gate(e, word, early < MAX_SLEEP ? (int64_t)early : MAX_SLEEP);
        } else if (why == HOLDING) {
            publish_state(e, BAFT_HELD);
            sleep_on_gate(e, word, 1000000); /* poll, because tests write hold_at without a wakeup */
        } else if (why == NOTHING_LEFT && !atomic_load(&e->done)) {
            sleep_on_gate(e, word, -1); /* the helper has the last chunk */
        }
    }
}

/* ------------------------------------------------------------------ fork */

static pthread_mutex_t registry_lock = PTHREAD_MUTEX_INITIALIZER;
static baft_engine *registry;
static pthread_once_t fork_once = PTHREAD_ONCE_INIT;

static void before_fork(void) {
    pthread_mutex_lock(&registry_lock);
    for (baft_engine *e = registry; e; e = e->next) atomic_store(&e->paused, 1);
    /* A stuck block must not hang the fork, so proceed after two seconds. That is safe: the child has no copy
     * thread, and its engines are marked absent. */
    uint64_t until = now_ns() + 2000000000u;
    for (baft_engine *e = registry; e; e = e->next) {
        while (atomic_load(&e->busy) && now_ns() < until) pause_ns(10000);
        if (!atomic_load(&e->absent)) publish_state(e, BAFT_PAUSED);
    }
}

static void after_fork_parent(void) {
    for (baft_engine *e = registry; e; e = e->next) {
        atomic_store(&e->paused, 0);
        if (atomic_load(&e->absent)) continue;
        publish_state(e, (uint32_t)baft_engine_state(e));
        baft_change_gate(e, KEEP, true);
    }
    pthread_mutex_unlock(&registry_lock);
}

static void after_fork_child(void) {
    for (baft_engine *e = registry; e; e = e->next) {
        /* Replace the parent's control page with private memory. Freeing the engine would unmap it too, but an engine
         * that another thread referred to at the fork is never freed. If this fails, the page stays mapped, unused. */
        (void)mmap(e->page, BAFT_PAGE_BYTES, PROT_READ | PROT_WRITE, MAP_FIXED | MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        atomic_store(&e->absent, 1);
        if (atomic_load(&e->armed) && !atomic_load(&e->done)) atomic_fetch_sub(&e->table->users, 1);
        atomic_store(&e->armed, 0);
        atomic_store(&e->busy, 0);
        atomic_store(&e->paused, 0);
    }
    pthread_mutex_unlock(&registry_lock);
}

static void install_fork_handlers(void) { pthread_atfork(before_fork, after_fork_parent, after_fork_child); }

/* ------------------------------------------------------------------ control */

baft_engine *baft_engine_new(int fd, int nice, uint64_t throttle, bool hold) {
    struct stat st;
    if (fd >= 0 && fstat(fd, &st) != 0) return NULL;
    if (fd >= 0 && st.st_size < BAFT_PAGE_BYTES) {
        errno = EINVAL;
        return NULL;
    }
    baft_engine *e = aligned_alloc(64, (sizeof *e + 63) / 64 * 64);
    if (!e) return NULL;
    memset(e, 0, sizeof *e);
    e->nice = nice, e->throttle = throttle, e->hold = hold, e->mutated = -1;
    e->page = mmap(NULL, BAFT_PAGE_BYTES, PROT_READ | PROT_WRITE, fd < 0 ? MAP_SHARED | MAP_ANONYMOUS : MAP_SHARED, fd, 0);
    if (e->page == MAP_FAILED) {
        free(e);
        return NULL;
    }
    pthread_mutex_init(&e->control, NULL);
    pthread_once(&fork_once, install_fork_handlers);
    baft_engine_reset_gate(e);
    baft_reset_windows(e);
    atomic_store(BAFT_WORD8(e->page, bytes_copied), 0);
    atomic_store(BAFT_WORD8(e->page, bytes_total), 0);
    atomic_store(BAFT_WORD8(e->page, chunks_done), 0);

    sigset_t all, before;
    sigfillset(&all);
    pthread_mutex_lock(&registry_lock); /* block forks until the engine is fully initialized */
    pthread_sigmask(SIG_BLOCK, &all, &before); /* inherited by the thread, which leaves signals to Python */
    int error = pthread_create(&e->thread, NULL, run, e);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (!error) e->next = registry, registry = e;
    pthread_mutex_unlock(&registry_lock);
    if (error) {
        munmap(e->page, BAFT_PAGE_BYTES);
        free(e);
        errno = error;
        return NULL;
    }
    return e;
}

bool baft_engine_pending(baft_engine *e) { return atomic_load(&e->armed) && !atomic_load(&e->done); }

bool baft_engine_busy(baft_engine *e) { return atomic_load(&e->busy) != 0; }

static bool reset_checks(baft_engine *e, size_t count, const uint8_t *canary) {
    if (count > e->check_capacity) {
        segment_check *bigger = realloc(e->checks, count * sizeof *bigger);
        if (!bigger) return false;
        e->checks = bigger, e->check_capacity = count;
    }
    for (size_t i = 0; canary && i < count; i++) {
        memcpy(&e->checks[i].canary, canary + i * sizeof(uint64_t), sizeof(uint64_t));
        atomic_init(&e->checks[i].present, 0);
    }
    e->checked = canary != NULL;
    atomic_store(&e->mutated, -1);
    return true;
}

static bool start(baft_engine *e, baft_table *table, uint8_t *destination, baft_options options) {
    if (atomic_load(&e->absent) || baft_engine_pending(e)) return false;
    atomic_store(&e->armed, 0);
    wait_until_idle(e); /* a thread may still be reading the finished copy's state */
    if (!reset_checks(e, table->count, options.canary)) return false;
    if (table->nchunks > e->digest_capacity) {
        uint8_t *bigger = realloc(e->digests, 2 * table->nchunks * BAFT_DIGEST);
        if (!bigger) return false;
        e->digests = bigger, e->digest_capacity = table->nchunks;
        e->expected = bigger + table->nchunks * BAFT_DIGEST;
    }
    if (table->nchunks && options.expected && baft_cpu->digests) memcpy(e->expected, options.expected, table->nchunks * BAFT_DIGEST);
    else if (table->nchunks) memset(e->expected, 0, table->nchunks * BAFT_DIGEST);
    e->table = table, e->destination = destination, e->nchunks = table->nchunks;
    e->populate = options.populate;
    baft_reset_windows(e);
    for (int i = 0; i < LANES; i++) atomic_store(&e->lanes[i].state, LANE_FREE);
    atomic_store(&e->cursor, 0);
    atomic_store(&e->done_chunks, 0);
    atomic_store(&e->done_bytes, 0);
    atomic_store(&e->unchanged, 0);
    atomic_store(&e->total, table->total);
    atomic_store(&e->done, table->nchunks == 0);
    if (table->nchunks) atomic_fetch_add(&table->users, 1);
    atomic_store(BAFT_WORD8(e->page, bytes_copied), 0);
    atomic_store(BAFT_WORD8(e->page, chunks_done), 0);
    atomic_store(BAFT_WORD8(e->page, bytes_total), options.salvageable ? table->total : 0);
    atomic_fetch_add(BAFT_WORD8(e->page, copies), 1);
    atomic_fetch_add(&e->job, 1);
    publish_state(e, table->nchunks ? BAFT_WAITING : BAFT_DONE);
    atomic_store(&e->armed, 1);
    if (table->nchunks && mode_of(e) != BAFT_CLOSED) baft_change_gate(e, KEEP, true); /* no wakeup if the gate is closed */
    return true;
}

bool baft_engine_start(baft_engine *e, baft_table *table, uint8_t *destination, baft_options options) {
    if (atomic_load(&e->absent)) return false; /* in a forked child, the mutex's owner may not exist */
    pthread_mutex_lock(&e->control);
    bool started = start(e, table, destination, options);
    pthread_mutex_unlock(&e->control);
    return started;
}

void baft_engine_pace(baft_engine *e, uint64_t bytes_per_second) {
    if (atomic_load(&e->absent)) return;
    atomic_store(BAFT_WORD8(e->page, pace), bytes_per_second);
    baft_change_gate(e, KEEP, true); /* interrupt a sleep at the old rate */
}

bool baft_engine_flush(baft_engine *e, double seconds, bool help) {
    uint64_t job = atomic_load(&e->job), begin = now_ns();
    uint64_t until = begin + (uint64_t)((seconds < 0 ? 0 : seconds > 1e9 ? 1e9 : seconds) * 1e9);
    atomic_store(&e->timed, NULL);
    help = help && !e->throttle && !e->hold;
    while (atomic_load(&e->job) == job && baft_engine_pending(e)) {
        uint64_t now = now_ns();
        if (now >= until) break;
        if (mode_of(e) != BAFT_FLUSH) {
            atomic_store(&e->flushing, 1); /* before the mode: see baft_change_gate */
            baft_change_gate(e, BAFT_FLUSH, true);
        }
        if (help && enter(e)) {
            work(e, until);
            leave(e);
        }
        uint32_t done_futex = atomic_load(&e->done_futex);
        atomic_fetch_add(&e->done_waiters, 1);
        /* The last chunk wakes this thread. Poll every millisecond for a cancel, a fork, or an externally closed
         * gate. */
        if (baft_engine_pending(e) && !atomic_load(&e->absent)) futex_wait(&e->done_futex, done_futex, 1000000);
        atomic_fetch_sub(&e->done_waiters, 1);
        if (atomic_load(&e->absent)) return false;
    }
    if (atomic_load(&e->job) != job) return false;
    baft_engine_reset_gate(e);
    return atomic_load(&e->armed) && atomic_load(&e->done);
}

static void cancel(baft_engine *e) {
    bool left = baft_engine_pending(e);
    atomic_store(&e->armed, 0);
    baft_engine_reset_gate(e);
    wait_until_idle(e);
    if (left && !atomic_load(&e->done)) atomic_fetch_sub(&e->table->users, 1);
    atomic_store(&e->done, 0);
    e->table = NULL;
    /* The state word alone is not enough, because the thread may still publish the finished copy's DONE. */
    atomic_store(BAFT_WORD8(e->page, bytes_copied), 0);
    publish_state(e, BAFT_IDLE);
}

void baft_engine_cancel(baft_engine *e) {
    if (atomic_load(&e->absent)) return;
    pthread_mutex_lock(&e->control);
    if (!atomic_load(&e->absent)) cancel(e);
    pthread_mutex_unlock(&e->control);
}

int baft_engine_state(baft_engine *e) {
    if (atomic_load(&e->absent)) return BAFT_ABSENT;
    if (!atomic_load(&e->armed)) return BAFT_IDLE;
    if (atomic_load(&e->done)) return BAFT_DONE;
    if (atomic_load(&e->paused)) return BAFT_PAUSED;
    if (atomic_load(&e->busy)) return BAFT_COPYING;
    uint32_t published = atomic_load(BAFT_WORD4(e->page, engine));
    return published == BAFT_HELD && mode_of(e) != BAFT_CLOSED ? BAFT_HELD : BAFT_WAITING;
}

uint64_t baft_engine_progress(baft_engine *e) {
    if (!atomic_load(&e->armed)) return 0;
    /* Report the total only once the last digest is stored too, because a poller may then start the next copy. */
    uint64_t total = atomic_load(&e->total), copied = atomic_load(&e->done_bytes);
    return atomic_load(&e->done) || copied < total ? copied : total - 1;
}

bool baft_engine_digests(baft_engine *e, const uint8_t **digests, size_t *nchunks) {
    if (!atomic_load(&e->armed) || !atomic_load(&e->done)) return false;
    *nchunks = e->nchunks;
    *digests = e->digests;
    return true;
}

uint64_t baft_engine_unchanged(baft_engine *e) { return atomic_load(&e->unchanged); }

int64_t baft_engine_mutated(baft_engine *e) { return atomic_load(&e->mutated); }

bool baft_engine_retained(baft_engine *e, const uint8_t **digests, size_t *nchunks) {
    if (baft_engine_pending(e)) return false;
    wait_until_idle(e); /* another thread's cancel may still be waiting for the last block */
    *nchunks = e->nchunks;
    *digests = e->expected;
    return true;
}

void baft_engine_stop(baft_engine *e) {
    if (atomic_load(&e->absent)) return; /* already stopped, or a forked child: no thread to join */
    pthread_mutex_lock(&e->control);
    if (!atomic_load(&e->absent)) {
        cancel(e);
        atomic_store(&e->quit, 1);
        baft_change_gate(e, KEEP, false);
        futex_wake(BAFT_WORD4(e->page, gate));
        pthread_join(e->thread, NULL);
        publish_state(e, BAFT_ABSENT);
        atomic_store(&e->absent, 1);
    }
    pthread_mutex_unlock(&e->control);
}

void baft_engine_free(baft_engine *e) {
    baft_engine_stop(e);
    pthread_mutex_lock(&registry_lock);
    for (baft_engine **at = &registry; *at; at = &(*at)->next) {
        if (*at != e) continue;
        *at = e->next;
        break;
    }
    pthread_mutex_unlock(&registry_lock);
    munmap(e->page, BAFT_PAGE_BYTES);
    baft_free_windows(e);
    free(e->digests);
    free(e->checks);
    free(e);
}
