/* Copy scheduling and statistics: window budgets, the rate limit between windows, timed windows and spans.
 *
 * Nothing here grants access to memory (see the top of _worker.c). It only decides how many bytes a permitted thread
 * copies, and when. The training thread opens a window with three stores and no lock. The copy thread reads the
 * gate's mode, then the newest window's serial, then the budget stored under that serial, so it never uses the
 * budget of another window. Only the copy thread tracks how much of a budget is spent.
 *
 * Lists of timed windows are read only between enter() and leave(). They are freed when the next copy is armed,
 * while no thread is in that section.
 */
#include <sched.h>
#include <stdlib.h>
#include <string.h>

#include "_worker.h"

#define MIN_BLOCK ((uint64_t)4096)  /* granularity of the last block within a budget */
#define MAX_SPAN_GAP 5000000u           /* maximum ns between two blocks of one span */
#define MAX_PACED_SPAN 20000000u      /* maximum ns per span of rate-limited copying */

/* ------------------------------------------------------------------ opening and closing */

void baft_engine_window(baft_engine *e, uint64_t budget) {
    if (atomic_load(&e->absent)) return;
    uint64_t before = atomic_load(&e->serial), serial;
    do { /* several threads may open windows concurrently; the later one wins */
        serial = before + 1;
        atomic_store_explicit(&e->budgets[serial % BUDGETS], budget, memory_order_relaxed);
    } while (!atomic_compare_exchange_weak(&e->serial, &before, serial));
    atomic_store_explicit(BAFT_WORD8(e->page, budget), budget, memory_order_relaxed);
    atomic_store_explicit(BAFT_WORD8(e->page, window), serial - atomic_load_explicit(&e->first, memory_order_relaxed), memory_order_relaxed);
    baft_change_gate(e, BAFT_WINDOW, budget != 0);
}

void baft_engine_close(baft_engine *e, uint64_t outside) {
    if (atomic_load(&e->absent)) return;
    atomic_store_explicit(BAFT_WORD8(e->page, window), 0, memory_order_relaxed);
    atomic_store_explicit(BAFT_WORD8(e->page, outside_pace), outside, memory_order_relaxed);
    baft_change_gate(e, outside ? BAFT_GATE_OUTSIDE : BAFT_CLOSED, outside != 0);
}

bool baft_engine_timed(baft_engine *e, const uint64_t *rows, size_t count) {
    if (atomic_load(&e->absent)) return true;
    timed_list *list = malloc(sizeof *list + count * sizeof *list->windows);
    if (!list) return false;
    pthread_mutex_lock(&e->control);
    list->before = e->lists;
    list->serial = ++e->timed_lists;
    list->count = count;
    if (count) memcpy(list->windows, rows, count * sizeof *list->windows);
    e->lists = list;
    bool left = baft_engine_pending(e);
    atomic_store(&e->timed, left && count ? list : NULL);
    pthread_mutex_unlock(&e->control);
    if (left) baft_change_gate(e, KEEP, true);
    return true;
}

void baft_engine_reset_gate(baft_engine *e) {
    if (atomic_load(&e->absent)) return;
    atomic_store(&e->timed, NULL);
    atomic_store(&e->flushing, 0);
    baft_engine_close(e, 0);
}

void baft_engine_open(baft_engine *e) {
    if (atomic_load(&e->absent)) return;
    atomic_store_explicit(BAFT_WORD8(e->page, window), 0, memory_order_relaxed);
    baft_change_gate(e, BAFT_OPEN, true);
}

void baft_free_windows(baft_engine *e) {
    for (timed_list *list = e->lists, *before; list; list = before) {
        before = list->before;
        free(list);
    }
    e->lists = NULL;
}

void baft_reset_windows(baft_engine *e) {
    atomic_store(&e->flushing, 0);
    atomic_store(&e->timed, NULL);
    baft_free_windows(e);
    atomic_store(&e->first, atomic_load(&e->serial));
    for (int i = 0; i < BAFT_KINDS; i++) atomic_store(&e->copied[i], 0);
    atomic_store(BAFT_WORD8(e->page, bytes_inside), 0);
    atomic_store(BAFT_WORD8(e->page, bytes_outside), 0);
}

/* ------------------------------------------------------------------ block scheduling */

static void publish_spent(baft_engine *e, uint64_t n) {
    atomic_store_explicit(BAFT_WORD8(e->page, spent), n, memory_order_relaxed);
}

/* Return how many of `want` bytes fit in the rest of a budget. */
static uint64_t fit_to_budget(uint64_t budget, uint64_t spent, uint64_t want) {
    uint64_t left = budget > spent ? budget - spent : 0;
    return budget == UINT64_MAX || want <= left ? want : left & ~(MIN_BLOCK - 1);
}

/* Grant a block in the current timed window. If there is none, set e->wake to the start of the next. */
static bool next_timed_block(baft_engine *e, uint64_t now, uint64_t want, grant *g) {
    timed_list *list = atomic_load(&e->timed);
    if (!list) return false;
    if (list->serial != e->timed_serial) e->timed_serial = list->serial, e->timed_at = 0, e->timed_spent = 0;
    for (; e->timed_at < list->count; e->timed_at++, e->timed_spent = 0) {
        const timed_window *w = &list->windows[e->timed_at];
        if (now < w->begin) {
            e->wake = w->begin;
            return false;
        }
        uint64_t n = now < w->end ? fit_to_budget(w->bytes, e->timed_spent, want) : 0;
        if (!n) continue;
        *g = (grant){BAFT_INSIDE, -2 - (int32_t)e->timed_at, true, list->serial, n, 0};
        return true;
    }
    return false;
}

bool baft_next_block(baft_engine *e, uint64_t now, uint64_t want, grant *g) {
    uint32_t mode = mode_of(e);
    bool between_windows = mode == BAFT_GATE_OUTSIDE;
    e->wake = 0;
    if (mode == BAFT_FLUSH) {
        *g = (grant){BAFT_FENCE, -1, false, 0, want, 0};
        return true;
    }
    if (mode == BAFT_WINDOW) {
        uint64_t serial = atomic_load(&e->serial), budget = atomic_load(&e->budgets[serial % BUDGETS]);
        if (serial != e->spent_serial) {
            e->spent_serial = serial;
            publish_spent(e, e->spent = 0);
        }
        uint64_t n = fit_to_budget(budget, e->spent, want);
        between_windows = !budget; /* frequent zero-budget windows must not starve the copy between windows */
        if (n) {
            /* A window that was opened before the copy was armed gets number -1. */
            *g = (grant){BAFT_INSIDE, (int32_t)(serial - atomic_load(&e->first)) - 1, false, serial, n, 0};
            return true;
        }
    }
    if (next_timed_block(e, now, want, g)) return true;
    if (mode == BAFT_OPEN) {
        *g = (grant){BAFT_OUTSIDE, -1, false, 0, want, atomic_load(BAFT_WORD8(e->page, pace))};
        return true;
    }
    uint64_t pace = between_windows ? atomic_load(BAFT_WORD8(e->page, outside_pace)) : 0;
    *g = (grant){BAFT_OUTSIDE, -1, false, 0, want, pace};
    return pace != 0;
}

void baft_spend(baft_engine *e, const grant *g) {
    if (g->kind != BAFT_INSIDE) return;
    if (g->is_timed) e->timed_spent += g->n;
    else publish_spent(e, e->spent += g->n);
}

/* ------------------------------------------------------------------ spans */

static bool lock(span_log *spans, int tries) {
    while (atomic_exchange_explicit(&spans->locked, 1, memory_order_acquire)) {
        if (--tries == 0) return false;
        if (tries % 64 == 0) sched_yield();
    }
    return true;
}

static void unlock(span_log *spans) { atomic_store_explicit(&spans->locked, 0, memory_order_release); }

void baft_span_add(span_log *spans, const grant *g, uint64_t job, uint64_t begin, uint64_t end) {
    lock(spans, -1); /* the reader holds the lock only briefly */
    baft_span *s = &spans->ring[(spans->head - 1) % BAFT_SPANS];
    bool same = spans->head != spans->tail && s->kind == BAFT_SPAN_KIND + g->kind && s->micro == g->window &&
                spans->serial == g->serial && spans->job == job && begin - s->end <= MAX_SPAN_GAP &&
                !(g->pace && end - s->begin > MAX_PACED_SPAN);
    if (same) {
        s->end = end;
        s->amount += g->n;
    } else if (spans->head - spans->tail < BAFT_SPANS) {
        spans->ring[spans->head++ % BAFT_SPANS] = (baft_span){
            .kind = (uint8_t)(BAFT_SPAN_KIND + g->kind), .stage = -1, .micro = g->window, .begin = begin, .end = end, .amount = g->n};
        spans->serial = g->serial;
        spans->job = job;
    } else {
        atomic_fetch_add_explicit(&spans->lost, 1, memory_order_relaxed);
    }
    unlock(spans);
}

size_t baft_engine_spans(baft_engine *e, baft_span *to) {
    bool locked[LANES];
    size_t n = 0;
    if (atomic_load(&e->absent)) return 0;
    for (int i = 0; i < LANES; i++) locked[i] = lock(&e->span_logs[i], 1000);
    for (;; n++) { /* merge the two sorted rings */
        span_log *from = NULL;
        for (int i = 0; i < LANES; i++) {
            span_log *spans = &e->span_logs[i];
            if (!locked[i] || spans->tail == spans->head) continue;
            if (!from || spans->ring[spans->tail % BAFT_SPANS].begin < from->ring[from->tail % BAFT_SPANS].begin) from = spans;
        }
        if (!from) break;
        to[n] = from->ring[from->tail++ % BAFT_SPANS];
    }
    for (int i = 0; i < LANES; i++) {
        if (locked[i]) unlock(&e->span_logs[i]);
    }
    return n;
}

uint64_t baft_engine_spans_lost(baft_engine *e) {
    uint64_t n = 0;
    for (int i = 0; i < LANES; i++) n += atomic_load(&e->span_logs[i].lost);
    return n;
}

void baft_engine_copied(baft_engine *e, uint64_t bytes[BAFT_KINDS]) {
    for (int i = 0; i < BAFT_KINDS; i++) bytes[i] = atomic_load(&e->copied[i]);
}
