/* Streaming copy and xxh3-128 for one instruction set, compiled for the target that the including file selects.
 *
 * The including file defines BAFT_ISA (the name of the exported table), BAFT_ISA_NAME, and BAFT_VECTOR (the store
 * width in bytes, or 0 for memcpy). xxhash is inlined from the system header, so each instruction set gets its own
 * vectorized copy and nothing needs to be linked.
 *
 * hash_copy reads each source byte once, so its digest describes the copy even if another thread writes to the source.
 */
#include <string.h>

#include "_engine.h"

#if defined(__x86_64__)
#include <immintrin.h>
#endif
#if __has_include(<xxhash.h>) && !defined(BAFT_NO_XXHASH) /* tests also build without xxhash */
#define XXH_INLINE_ALL
#define XXH_STATIC_LINKING_ONLY
#include <xxhash.h>
#if XXH_VERSION_NUMBER >= 800 /* the first version with a stable xxh3 */
#define BAFT_HAVE_XXH3 1
#endif
#endif

#if BAFT_VECTOR == 64
typedef __m512i vector;
#define BAFT_STREAM _mm512_stream_si512
#elif BAFT_VECTOR == 32
typedef __m256i vector;
#define BAFT_STREAM _mm256_stream_si256
#elif BAFT_VECTOR == 16
typedef __m128i vector;
#define BAFT_STREAM _mm_stream_si128
#endif

/* Keep the compiler from reading the source again in place of the copy at `address`. */
#define BAFT_OPAQUE(address) __asm__ volatile("" : : "r"(address) : "memory")

#if BAFT_VECTOR
#define BAFT_STRIDE ((size_t)BAFT_VECTOR * 4)

/* Copy one vector with a streaming store, and return it. */
static inline vector move(uint8_t *to, const uint8_t *from) {
    vector value;
    memcpy(&value, from, sizeof value);
    __asm__("" : "+x"(value)); /* so that all uses share one load */
    BAFT_STREAM((void *)to, value);
    return value;
}

static void isa_copy(uint8_t *to, const uint8_t *from, size_t n) {
    if (n >= 1024) { /* for smaller copies, the fence costs more than streaming stores save */
        size_t head = (size_t)(-(uintptr_t)to) & 63, i;
        memcpy(to, from, head);
        to += head, from += head, n -= head;
        for (i = 0; i + BAFT_STRIDE <= n; i += BAFT_STRIDE) {
            for (size_t k = 0; k < BAFT_STRIDE; k += BAFT_VECTOR) move(to + i + k, from + i + k);
        }
        to += i, from += i, n -= i;
    }
    memcpy(to, from, n);
}

static void isa_fence(void) { _mm_sfence(); }
#else
static void isa_copy(uint8_t *to, const uint8_t *from, size_t n) { memcpy(to, from, n); }

static void isa_fence(void) { atomic_thread_fence(memory_order_release); }
#endif

#ifdef BAFT_HAVE_XXH3
_Static_assert(sizeof(XXH3_state_t) <= BAFT_HASH_STATE, "the state of xxh3 has grown");
_Static_assert(sizeof(XXH128_canonical_t) == BAFT_DIGEST, "a digest is 16 bytes");

static void isa_reset(baft_hash *state) {
    /* Only newer headers have INITSTATE. A reset on zeroed memory works with all versions. */
    memset(state, 0, sizeof(XXH3_state_t));
    XXH3_128bits_reset((XXH3_state_t *)(void *)state);
}

static void isa_update(baft_hash *state, const uint8_t *from, size_t n) {
    XXH3_128bits_update((XXH3_state_t *)(void *)state, from, n);
}

/* The fused loop uses xxh3's internals, so the baseline, against which baft_choose_isa() checks it, does without. */
#if defined(BAFT_FUSED) && XXH_VERSION_NUMBER < 900
#define BAFT_PREFETCH 1536 /* bytes ahead; 1 to 2 KiB measured best */
#define BAFT_RING 4096     /* bytes of the buffer from which copied lines are hashed */
#define BAFT_LAG 2048      /* bytes by which the hash trails the copy; a load that spans two pending stores would stall */

static inline void hash_stripe(uint64_t *lanes, size_t *number, const uint8_t *stripe) {
    XXH3_accumulate_512(lanes, stripe, XXH3_kSecret + *number * XXH_SECRET_CONSUME_RATE);
    if (++*number == (sizeof XXH3_kSecret - XXH_STRIPE_LEN) / XXH_SECRET_CONSUME_RATE) {
        XXH3_scrambleAcc(lanes, XXH3_kSecret + sizeof XXH3_kSecret - XXH_STRIPE_LEN);
        *number = 0;
    }
}

/* Hash and copy 64 bytes at a time, which keeps loads and stores in flight together. Return false, having done nothing,
 * if the range is short or does not begin at a stripe of the hashed stream. */
static bool hash_copy_fused(XXH3_state_t *state, uint8_t *to, const uint8_t *from, size_t n) {
    if (n < 1024 || state->bufferedSize % XXH_STRIPE_LEN) return false;
    _Alignas(64) uint64_t lanes[8];
    size_t number = state->nbStripesSoFar, head = (size_t)(-(uintptr_t)to) & 63;
    size_t body = (n / 64 - 1) * 64; /* xxh3 finishes on a full stripe in its buffer */
    memcpy(lanes, state->acc, sizeof lanes);
    for (size_t at = 0; at < state->bufferedSize; at += 64) hash_stripe(lanes, &number, state->buffer + at);
    /* The ring is aligned like the destination. Its first line is repeated at its end, for a stripe that wraps around. */
    _Alignas(64) uint8_t ring[BAFT_RING + 64], tail[128];
    size_t skew = (uintptr_t)to & 63, hashed = 0;
    memcpy(ring + skew, from, head);
    BAFT_OPAQUE(ring);
    memcpy(to, ring + skew, head);
    for (size_t at = head; at < head + body; at += 64) {
        __builtin_prefetch((const void *)((uintptr_t)from + at + BAFT_PREFETCH));
        size_t line = (skew + at) % BAFT_RING;
        for (size_t k = 0; k < 64; k += BAFT_VECTOR) *(vector *)(void *)(ring + line + k) = move(to + at + k, from + at + k);
        if (!line) memcpy(ring + BAFT_RING, ring, 64);
        if (at >= BAFT_LAG) hash_stripe(lanes, &number, ring + (skew + hashed) % BAFT_RING), hashed += 64;
    }
    for (; hashed < body; hashed += 64) hash_stripe(lanes, &number, ring + (skew + hashed) % BAFT_RING);
    memcpy(tail, ring + (skew + body) % BAFT_RING, head);
    memcpy(tail + head, from + head + body, n - head - body);
    BAFT_OPAQUE(tail);
    memcpy(to + head + body, tail + head, n - head - body);
    memcpy(state->acc, lanes, sizeof lanes);
    state->nbStripesSoFar = number, state->bufferedSize = 0, state->totalLen += body;
    XXH3_128bits_update(state, tail, n - body);
    return true;
}
#else
#define hash_copy_fused(state, to, from, n) false
#endif

static void isa_hash_copy(baft_hash *state, uint8_t *to, const uint8_t *from, size_t n) {
    if (hash_copy_fused((XXH3_state_t *)(void *)state, to, from, n)) return;
    /* Work in steps that stay in the L1 cache. Streaming stores bypass it, so they go through a buffer. Every step after
     * the first starts on a destination cache line, because a line split across steps is fetched and written twice. */
    _Alignas(64) uint8_t buffer[BAFT_STEP];
    size_t step = BAFT_STEP - ((uintptr_t)to & 63);
    for (; n; step = BAFT_STEP) {
        if (step > n) step = n;
        uint8_t *cached = memcpy(BAFT_VECTOR ? buffer : to, from, step);
        BAFT_OPAQUE(cached);
        XXH3_128bits_update((XXH3_state_t *)(void *)state, cached, step);
        if (BAFT_VECTOR) isa_copy(to, cached, step);
        to += step, from += step, n -= step;
    }
}

static void isa_finish(const baft_hash *state, uint8_t digest[BAFT_DIGEST]) {
    XXH128_canonicalFromHash((XXH128_canonical_t *)(void *)digest,
                             XXH3_128bits_digest((const XXH3_state_t *)(const void *)state));
}
#else
static void isa_reset(baft_hash *state) { (void)state; }

static void isa_update(baft_hash *state, const uint8_t *from, size_t n) { (void)state, (void)from, (void)n; }

static void isa_hash_copy(baft_hash *state, uint8_t *to, const uint8_t *from, size_t n) {
    (void)state;
    isa_copy(to, from, n);
}

static void isa_finish(const baft_hash *state, uint8_t digest[BAFT_DIGEST]) {
    (void)state;
    memset(digest, 0, BAFT_DIGEST);
}
#endif

/* Adding a run's lowest bit carries into the bit above it only if the run is full. The compiler vectorizes this. */
static bool has_full_field(const uint8_t *from, size_t n, uint64_t fields) {
    uint64_t lowest = fields & ~(fields << 1), word, sums = 0;
    for (size_t i = 0; i < n / 8; i++) {
        memcpy(&word, from + 8 * i, 8);
        sums |= (word & fields) + lowest;
    }
    word = 0;
    memcpy(&word, from + n / 8 * 8, n % 8);
    return (sums | ((word & fields) + lowest)) & ~fields;
}

static bool isa_hash_scan(baft_hash *state, const uint8_t *from, size_t n, uint64_t fields) {
    bool found = false;
    for (size_t step = fields ? BAFT_SCAN : n; n; from += step, n -= step) {
        if (step > n) step = n;
        isa_update(state, from, step);
        found = found || (fields && has_full_field(from, step, fields));
    }
    return found;
}

const baft_isa BAFT_ISA = {
    .name = BAFT_ISA_NAME,
#ifdef BAFT_HAVE_XXH3
    .digests = true,
#endif
    .copy = isa_copy,
    .fence = isa_fence,
    .hash_reset = isa_reset,
    .hash_update = isa_update,
    .hash_copy = isa_hash_copy,
    .hash_scan = isa_hash_scan,
    .hash_finish = isa_finish,
};
