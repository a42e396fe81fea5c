/* Synchronous operations in the calling thread: segment tables, canary, comparison and digests. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <string.h>

#include "_engine.h"

bool baft_table_chunks(baft_table *table) {
    size_t n = 0;
    table->total = table->extent = 0;
    for (size_t i = 0; i < table->count; i++) {
        const baft_segment *s = &table->segments[i];
        uint64_t end;
        if (__builtin_add_overflow(s->offset, s->nbytes, &end)) return false;
        if (__builtin_add_overflow(table->total, s->nbytes, &table->total)) return false;
        if (end > table->extent) table->extent = end;
        n += (size_t)(s->nbytes / BAFT_CHUNK) + (s->nbytes % BAFT_CHUNK != 0);
    }
    table->chunks = malloc((n ? n : 1) * sizeof *table->chunks);
    if (!table->chunks) return false;
    table->nchunks = n;
    baft_chunk *c = table->chunks;
    for (size_t i = 0; i < table->count; i++) {
        uint64_t nbytes = table->segments[i].nbytes;
        for (uint64_t at = 0; at < nbytes; at += BAFT_CHUNK, c++) {
            *c = (baft_chunk){i, at, nbytes - at < BAFT_CHUNK ? (size_t)(nbytes - at) : BAFT_CHUNK};
        }
    }
    return true;
}

/* The canary samples this many evenly spaced elements, including the first and last. */
#define SAMPLES 16
#define PREFETCH_DISTANCE 8 /* number of tensors to prefetch ahead */

/* Find the samples of a segment, start loading them, and return their number. */
static inline size_t locate_samples(const baft_segment *s, uint64_t address, const uint8_t **samples) {
    uint64_t elements = s->itemsize ? s->nbytes / s->itemsize : 0;
    size_t count = elements < SAMPLES ? (size_t)elements : SAMPLES;
    uint64_t span = elements < SAMPLES ? SAMPLES - 1 : elements <= UINT64_MAX / SAMPLES ? elements - 1 : 0;
    for (size_t k = 0; k < count; k++) {
        samples[k] = (const uint8_t *)(uintptr_t)address + k * span / (SAMPLES - 1) * s->itemsize;
        __builtin_prefetch(samples[k], 0, 2);
    }
    return count;
}

static inline uint64_t hash_elements(const uint8_t *const *samples, size_t count, uint64_t itemsize) {
    uint64_t h = 0x9E3779B97F4A7C15ull;
    for (size_t k = 0; k < count; k++) {
        for (uint64_t at = 0; at < itemsize; at += 8) {
            uint64_t word = 0;
            memcpy(&word, samples[k] + at, itemsize - at < 8 ? (size_t)(itemsize - at) : 8);
            /* Bijective in `word`, so a change to a single element always changes the record. */
            h = (h ^ word) * 0xD6E8FEB86659FD93ull;
            h ^= h >> 32;
        }
    }
    return h;
}

static inline uint64_t hash_samples(const uint8_t *const *samples, size_t count, uint64_t itemsize) {
    /* The compiler makes a plain loop of each constant size. */
    return itemsize == 4   ? hash_elements(samples, count, 4)
           : itemsize == 2 ? hash_elements(samples, count, 2)
           : itemsize == 8 ? hash_elements(samples, count, 8)
                           : hash_elements(samples, count, itemsize);
}

uint64_t baft_segment_canary(const baft_segment *s, uint64_t address) {
    const uint8_t *samples[SAMPLES];
    size_t count = locate_samples(s, address, samples);
    return hash_samples(samples, count, s->itemsize);
}

void baft_table_canary(const baft_table *table, uint64_t *records) {
    const uint8_t *samples[PREFETCH_DISTANCE][SAMPLES];
    size_t counts[PREFETCH_DISTANCE];
    for (size_t i = 0; i < table->count + PREFETCH_DISTANCE; i++) {
        size_t row = i % PREFETCH_DISTANCE;
        if (i >= PREFETCH_DISTANCE) {
            uint64_t itemsize = table->segments[i - PREFETCH_DISTANCE].itemsize;
            records[i - PREFETCH_DISTANCE] = hash_samples(samples[row], counts[row], itemsize);
        }
        if (i < table->count) counts[row] = locate_samples(&table->segments[i], table->segments[i].source, samples[row]);
    }
}

static size_t mismatch(const uint8_t *a, const uint8_t *b, size_t n) {
    for (size_t at = 0; at < n; at += 4096) {
        size_t m = n - at < 4096 ? n - at : 4096;
        if (memcmp(a + at, b + at, m) == 0) continue;
        while (a[at] == b[at]) at++;
        return at;
    }
    return n;
}

size_t baft_table_compare(const baft_table *table, const uint8_t *destination, uint64_t *at) {
    for (size_t i = 0; i < table->count; i++) {
        const baft_segment *s = &table->segments[i];
        if (!s->nbytes) continue;
        size_t where = mismatch((const uint8_t *)(uintptr_t)s->source, destination + s->offset, s->nbytes);
        if (where < s->nbytes) {
            *at = where;
            return i;
        }
    }
    return table->count;
}

void baft_bulk(const uint8_t *from, uint8_t *to, size_t total, uint8_t *digests) {
    baft_hash state;
    for (size_t at = 0; at < total; at += BAFT_CHUNK) {
        size_t n = total - at < BAFT_CHUNK ? total - at : BAFT_CHUNK;
        if (!digests) {
            baft_cpu->copy(to + at, from + at, n);
            continue;
        }
        baft_cpu->hash_reset(&state);
        if (to) baft_cpu->hash_copy(&state, to + at, from + at, n);
        else baft_cpu->hash_update(&state, from + at, n);
        baft_cpu->hash_finish(&state, digests + at / BAFT_CHUNK * BAFT_DIGEST);
    }
    baft_cpu->fence();
}
