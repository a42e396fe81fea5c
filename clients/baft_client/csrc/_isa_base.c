/* The baseline instruction set of the architecture, and runtime detection of faster ones. */
#if defined(__AVX2__)
#define BAFT_VECTOR 32
#define BAFT_ISA_NAME "avx2 (compiled in)"
#elif defined(__x86_64__)
#define BAFT_VECTOR 16
#define BAFT_ISA_NAME "sse2"
#else
#define BAFT_VECTOR 0
#define BAFT_ISA_NAME "memcpy"
#endif
#define BAFT_ISA baft_isa_base
#include "_isa.h"

const baft_isa *baft_cpu = &baft_isa_base;

size_t baft_isa_list(const baft_isa **list, size_t capacity) {
    size_t n = 0;
#ifdef BAFT_X86_DISPATCH
    __builtin_cpu_init();
    if (n < capacity && __builtin_cpu_supports("avx512f")) list[n++] = &baft_isa_avx512;
    if (n < capacity && __builtin_cpu_supports("avx2")) list[n++] = &baft_isa_avx2;
#endif
    if (n < capacity) list[n++] = &baft_isa_base;
    return n;
}

void baft_choose_isa(void) {
    static uint8_t from[12000], to[12000]; /* enough for the fused loop to wrap around its ring */
    const baft_isa *list[8];
    size_t n = baft_isa_list(list, 8);
    uint8_t expected[BAFT_DIGEST], found[BAFT_DIGEST];
    baft_hash state;
    for (size_t i = 0; i < sizeof from; i++) from[i] = (uint8_t)(i * 131 + (i >> 8));
    baft_isa_base.hash_reset(&state);
    baft_isa_base.hash_update(&state, from + 3, sizeof from - 3);
    baft_isa_base.hash_finish(&state, expected);
    for (size_t i = 0; i < n; i++) {
        memset(to, 0, sizeof to);
        list[i]->hash_reset(&state);
        list[i]->hash_copy(&state, to + 7, from + 3, 3008);
        list[i]->hash_copy(&state, to + 3015, from + 3011, sizeof from - 3011 - 8);
        list[i]->hash_update(&state, from + sizeof from - 8, 8);
        list[i]->fence();
        list[i]->hash_finish(&state, found);
        if (memcmp(found, expected, BAFT_DIGEST) == 0 && memcmp(to + 7, from + 3, sizeof from - 3 - 8) == 0) {
            baft_cpu = list[i];
            return;
        }
    }
}
