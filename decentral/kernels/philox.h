/* The random words and the minibatches of random.py, with the same bits. */
#ifndef DECENTRAL_PHILOX_H
#define DECENTRAL_PHILOX_H

#include "buffers.h"

/* --- Philox4x32-10: up to 32 consecutive counters at a time, word j of counter l in out[j][l] ------------------- */

typedef struct {
    uint32_t round, tag;
    uint32_t k0[10][8], k1[10][8]; /* the key of every round, spread over 64-bit lanes */
} Philox;

static void philox_key(Philox *p, uint64_t seed, uint64_t round, uint64_t tag) {
    uint32_t k0 = (uint32_t)seed, k1 = (uint32_t)(seed >> 32);
    p->round = (uint32_t)round, p->tag = (uint32_t)tag;
    for (int r = 0; r < 10; r++, k0 += 0x9E3779B9u, k1 += 0xBB67AE85u)
        for (int i = 0; i < 8; i++) p->k0[r][i] = k0, p->k1[r][i] = k1;
}

static void philox_plain(const Philox *p, uint32_t id, uint32_t index, int lanes, uint32_t out[4][LANES]) {
    for (int l = 0; l < lanes; l++) {
        uint32_t a = index + (uint32_t)l, b = id, c = p->round, d = p->tag;
        for (int r = 0; r < 10; r++) {
            uint64_t x = (uint64_t)a * 0xD2511F53u, y = (uint64_t)c * 0xCD9E8D57u;
            a = (uint32_t)(y >> 32) ^ b ^ p->k0[r][0], b = (uint32_t)y;
            c = (uint32_t)(x >> 32) ^ d ^ p->k1[r][0], d = (uint32_t)x;
        }
        out[0][l] = a, out[1][l] = b, out[2][l] = c, out[3][l] = d;
    }
}

#ifdef HAVE_AVX2

#define SPREAD(x) _mm256_set1_epi64x((int64_t)(x))
#define LOAD(x) _mm256_loadu_si256((const __m256i *)(x))
#define MUL(x, y) _mm256_mul_epu32(x, y)
#define XOR(x, y) _mm256_xor_si256(x, y)
#define HIGH(x) _mm256_srli_epi64(x, 32)
/* The low (0x88) or high (0xDD) words of eight 64-bit lanes, in the order x0 x1 y0 y1 x2 x3 y2 y3. */
#define BOTH(x, y, words) _mm256_castps_si256(_mm256_shuffle_ps(_mm256_castsi256_ps(x), _mm256_castsi256_ps(y), words))
#define STORE(j, x) _mm256_storeu_si256((__m256i *)(out[j] + l), x)

/* What GCC does not find by itself: the multiplier reads the low word of a 64-bit lane and ignores the rest. Before the first
 * round only a differs between counters: of two rounds, what comes of b, c and d alone is known. The last one packs. */
AVX2 static void philox_avx2(const Philox *p, uint32_t id, uint32_t index, int lanes, uint32_t out[4][LANES]) {
    const __m256i m0 = SPREAD(0xD2511F53u), m1 = SPREAD(0xCD9E8D57u), k0 = LOAD(p->k0[9]), k1 = LOAD(p->k1[9]);
    const uint64_t y = (uint64_t)p->round * 0xCD9E8D57u, x = (uint64_t)((uint32_t)(y >> 32) ^ id ^ p->k0[0][0]) * 0xD2511F53u;
    const __m256i c = SPREAD(p->tag ^ p->k1[0][0]), d = SPREAD((uint32_t)x);
    const __m256i ka = SPREAD((uint32_t)y ^ p->k0[1][0]), kc = SPREAD((uint32_t)(x >> 32) ^ p->k1[1][0]);
    for (int l = 0; l < lanes; l += 8) {
        const __m256i a = _mm256_add_epi64(SPREAD((int64_t)index + l), _mm256_set_epi64x(5, 4, 1, 0));
        __m256i x0 = MUL(a, m0), x1 = MUL(_mm256_add_epi64(a, SPREAD(2)), m0);
        __m256i b0 = MUL(XOR(HIGH(x0), c), m1), b1 = MUL(XOR(HIGH(x1), c), m1), d0 = d, d1 = d;
        __m256i a0 = XOR(HIGH(b0), ka), a1 = XOR(HIGH(b1), ka), c0 = XOR(x0, kc), c1 = XOR(x1, kc), y0, y1;
#pragma GCC unroll 8
        for (int r = 2; r < 9; r++) {
            x0 = MUL(a0, m0), y0 = MUL(c0, m1), x1 = MUL(a1, m0), y1 = MUL(c1, m1);
            a0 = XOR(HIGH(y0), XOR(b0, LOAD(p->k0[r]))), b0 = y0;
            c0 = XOR(HIGH(x0), XOR(d0, LOAD(p->k1[r]))), d0 = x0;
            a1 = XOR(HIGH(y1), XOR(b1, LOAD(p->k0[r]))), b1 = y1;
            c1 = XOR(HIGH(x1), XOR(d1, LOAD(p->k1[r]))), d1 = x1;
        }
        x0 = MUL(a0, m0), y0 = MUL(c0, m1), x1 = MUL(a1, m0), y1 = MUL(c1, m1);
        STORE(0, XOR(BOTH(y0, y1, 0xDD), XOR(BOTH(b0, b1, 0x88), k0)));
        STORE(1, BOTH(y0, y1, 0x88));
        STORE(2, XOR(BOTH(x0, x1, 0xDD), XOR(BOTH(d0, d1, 0x88), k1)));
        STORE(3, BOTH(x0, x1, 0x88));
    }
}
#undef SPREAD
#undef LOAD
#undef MUL
#undef XOR
#undef HIGH
#undef BOTH
#undef STORE
#endif

static void (*philox)(const Philox *, uint32_t, uint32_t, int, uint32_t[4][LANES]) = philox_plain;

static void fill_words(const Philox *p, uint32_t id, uint32_t *out, int64_t count) {
    uint32_t w[4][LANES], line[4 * LANES];
    for (int64_t e = 0; e < count; e += 4 * LANES) {
        const int size = count - e < 4 * LANES ? (int)(count - e) : 4 * LANES, lanes = (size + 3) / 4;
        philox(p, id, (uint32_t)(e / 4), lanes, w);
        for (int l = 0; l < lanes; l++)
            for (int j = 0; j < 4; j++) line[4 * l + j] = w[j][l];
        memcpy(out + e, line, sizeof(uint32_t) * (size_t)size);
    }
}

/* Floyd's algorithm. `taken` (one bit a sample, all zero, or NULL) replaces the search among earlier picks. */
CLONES static void floyd(const uint32_t *words, int64_t size, int64_t batch, int64_t *picks, uint64_t *taken) {
    for (int64_t e = 0; e < batch; e++) {
        const int64_t last = size - batch + e;
        int64_t t = (int64_t)(((uint64_t)words[e] * (uint64_t)(last + 1)) >> 32);
        if (taken) {
            if (taken[t >> 6] >> (t & 63) & 1) t = last;
            taken[t >> 6] |= (uint64_t)1 << (t & 63);
        } else {
            int64_t found = 0;
            for (int64_t i = 0; i < e; i++) found |= picks[i] == t;
            if (found) t = last;
        }
        picks[e] = t;
    }
    if (taken)
        for (int64_t e = 0; e < batch; e++) taken[picks[e] >> 6] = 0;
}

/* Call it when a module is loaded. */
static void select_philox(void) {
#ifdef HAVE_AVX2
    __builtin_cpu_init();
    if (__builtin_cpu_supports("avx2")) philox = philox_avx2;
#endif
}

#endif
