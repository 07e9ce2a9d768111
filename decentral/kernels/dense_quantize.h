/* Part of dense.c: the quantizer. compressors/quantize.py describes its arithmetic and wire format. */
#ifndef REAL

enum { WIDEST = 17 }; /* bits of a code */

typedef struct {
    int64_t d, block, row_bytes, top, width;
    int two_norm, dithered;
    double reach; /* of the mean magnitude of a block, which its scale is then; 0: it is a norm */
} Grid;

/* What the scale of n entries is rounded up from: of their largest magnitude, and their sum of squares or magnitudes. */
INLINE double size_of(const Grid *g, double largest, double sum, int64_t n) {
    return g->reach > 0 ? g->reach * (sum / (double)n) : g->two_norm ? fmax(largest, sqrt(sum)) : largest;
}

INLINE int needs_sum(const Grid *g) { return g->two_norm || g->reach > 0; }

/* What threads share: rows to encode or decode, and the norms of parts of a long row. */
typedef struct {
    const void *v, *minus;
    uint8_t *payload;
    const Grid *g;
    const Philox *key;
    const int64_t *ids;
    char *failed; /* a row */
    int scaled;   /* the scales are in the payload already */
} Encoding;

typedef struct {
    const uint8_t *payload;
    void *out, *u;
    const Grid *g;
    double gain, eta;
    int bad;
} Decoding;

typedef struct {
    const void *v, *minus;
    int64_t width;
    const Grid *g;
    double largest[LANES], sums[LANES];
} Norms;

/* What the columns of a part are a multiple of: whole tiles and whole blocks, or whole tiles where a row is one block. */
static int64_t unit_of(const Grid *g) {
    int64_t a = TILE, b = g->block;
    if (b >= g->d) return TILE;
    while (b) {
        const int64_t rest = a % b;
        a = b, b = rest;
    }
    return g->block / a * TILE; /* the least common multiple */
}

typedef uint32_t Word __attribute__((aligned(1), may_alias)); /* of a message: anywhere */

/* `size` more bits of every lane after `bit` bits: the first ones of a word are stored, others join them. */
INLINE void put_words(const uint32_t *packed, uint8_t *codes, int bit, int size) {
    const int shift = bit % 32;
    Word *to = (Word *)codes + bit / 32 * LANES;
    if (!shift)
        for (int l = 0; l < LANES; l++) to[l] = packed[l];
    else
        for (int l = 0; l < LANES; l++) to[l] |= packed[l] << shift;
    if (shift + size > 32)
        for (int l = 0; l < LANES; l++) to[LANES + l] = packed[l] >> (32 - shift);
}

/* Asks for the bytes that are needed next, a hint that may point past an array: the processor's own prefetching ends with
 * every page of 4 KiB. */
INLINE void fetch(const void *from, int bytes) {
#pragma GCC unroll 32
    for (int i = 0; i < bytes; i += 64) __builtin_prefetch((const char *)from + i);
}

/* A little-endian stream of codes, `width` bits each. */
INLINE void pack_stream(const uint32_t *codes, int64_t count, int width, uint8_t *out) {
    if (width == 8) {
        for (int64_t i = 0; i < count; i++) out[i] = (uint8_t)codes[i];
        return;
    }
    uint64_t held = 0;
    int bits = 0;
    int64_t i = 0;
    for (; width < 8 && i + 4 <= count; i += 4) { /* four codes have their places at once: no wait for one after the other */
        const uint32_t four = codes[i] | codes[i + 1] << width | codes[i + 2] << 2 * width | codes[i + 3] << 3 * width;
        held |= (uint64_t)four << bits;
        bits += 4 * width;
        if (bits >= 32) {
            memcpy(out, &held, 4);
            out += 4, held >>= 32, bits -= 32;
        }
    }
    for (; i < count; i++) {
        held |= (uint64_t)codes[i] << bits;
        bits += width;
        if (bits >= 32) {
            memcpy(out, &held, 4);
            out += 4, held >>= 32, bits -= 32;
        }
    }
    memcpy(out, &held, (size_t)((bits + 7) / 8));
}

/* `in` must be readable for four bytes past the stream. */
INLINE void unpack_stream(const uint8_t *in, int64_t count, int width, uint32_t *codes) {
    const uint32_t mask = (1u << width) - 1;
    if (width == 8) {
        for (int64_t i = 0; i < count; i++) codes[i] = in[i];
        return;
    }
    for (int64_t i = 0; i < count; i++) {
        uint32_t word;
        memcpy(&word, in + (i * width >> 3), 4);
        codes[i] = word >> (i * width & 7) & mask;
    }
}

#define FLOOR BY_PRECISION(floorf, floor)

#define SOURCE "dense_quantize.h"
#include "precisions.h"

#define GRID IN(g.top), IN(g.width), IN(g.block)

static int is_grid(const Grid *g) {
    const int64_t d = g->d, width = g->width;
    if (!require(width >= 1 && width <= WIDEST && g->top >= 1 && g->top < 1 << width, "top or width")) return 0;
    if (!require(g->block >= 1 && (g->block % LANES == 0 || g->block >= d), "block")) return 0;
    if (!require(d >= 1 && d >> 35 == 0, "from 1 to 2^35 - 1 entries a row")) return 0;
    return require(g->row_bytes == 4 * ceil_div(d, g->block) + d / TILE * 4 * LANES * width + ceil_div(d % TILE * width, 8), "bytes of a row");
}

/* The scale of a row that has one, by parts of a power of two of tiles: their sums are those of the tree over the row. */
static int scale_row(const Call *call, const Encoding *e, int64_t row, int count) {
    const int64_t d = e->g->d, at = row * d * call->size;
    Norms norms = {(const char *)e->v + at, e->minus ? (const char *)e->minus + at : NULL, PART, e->g, {0}, {0}};
    while (norms.width * LANES < d) norms.width *= 2;
    share(count, 1, 1, d, norms.width, OF_REAL(norms), &norms);
    double m = 0, partial[LANES];
    int depth = 0;
    for (int64_t i = 0; i * norms.width < d; i++) {
        if (!(norms.largest[i] < INFINITY)) return 0;
        m = fmax(m, norms.largest[i]);
        partial[depth++] = norms.sums[i];
        depth = add_by_pairs(partial, depth, i + 1);
    }
    float s;
    if (!scale_above(size_of(e->g, m, needs_sum(e->g) ? add_rest(partial, depth) : 0, d), &s)) return 0;
    memcpy(e->payload + row * e->g->row_bytes, &s, 4);
    return 1;
}

FUNCTION(quantize_encode) { /* the bad rows, or None */
    Draws key = {.rows = ANY};
    Grid g = {.d = ANY, .row_bytes = ANY};
    Encoding job = {.g = &g, .key = &key.p};
    TAKE(KEY, IN(job.v, &key.rows, &g.d), MAYBE(job.minus, &key.rows, &g.d), OUT(job.payload, &key.rows, &g.row_bytes), GRID,
         IN(g.two_norm), IN(g.dithered), IN(g.reach));
    NEED(set_key(&key) && is_grid(&g), "grid");
    job.ids = key.ids, job.failed = PyMem_Calloc((size_t)key.rows + 1, 1);
    if (job.failed) {
        PyThreadState *own = unlock(key.rows * g.d);
        const int count = threads_for(key.rows * g.d, MUCH);
        job.scaled = g.block >= g.d && count > 1 && threads_for(g.d, MUCH) > 1; /* long rows of one scale: all share each */
        for (int64_t i = 0; job.scaled && i < key.rows; i++) job.failed[i] = !scale_row(call, &job, i, count);
        share_rows(count, key.rows, g.d, g.block >= g.d && !job.scaled ? g.d : unit_of(&g), OF_REAL(encode_part), &job);
        lock(own);
    }
    return done(call, failures(job.failed, key.rows));
}

FUNCTION(quantize_decode) { /* are all scales in range? */
    Grid g = {.d = ANY, .row_bytes = ANY};
    Decoding job = {.g = &g};
    int64_t rows = ANY;
    TAKE(IN(job.payload, &rows, &g.row_bytes), OUT(job.out, &rows, &g.d), GRID, IN(job.gain));
    NEED(is_grid(&g), "grid");
    run(rows * g.d, rows, g.d, unit_of(&g), OF_REAL(decode_part), &job);
    return done(call, PyBool_FromLong(!job.bad));
}

FUNCTION(quantize_advance) { /* out = u + q, then u += eta q; are all scales in range? */
    Grid g = {.d = ANY, .row_bytes = ANY};
    Decoding job = {.g = &g};
    int64_t rows = ANY;
    TAKE(IN(job.payload, &rows, &g.row_bytes), OUT(job.u, &rows, &g.d), MAYBE_OUT(job.out, &rows, &g.d), GRID, IN(job.gain),
         IN(job.eta));
    NEED(is_grid(&g), "grid");
    run(rows * g.d, rows, g.d, unit_of(&g), OF_REAL(decode_part), &job);
    return done(call, PyBool_FromLong(!job.bad));
}

#else /* --- for REAL = float and double ---------------------------------------------------------------------------- */

/* x − u, a tile of it at a time, or x itself where there is no u. */
INLINE const REAL *NAME(difference)(const REAL *x, const REAL *u, int64_t n, REAL *room) {
    if (!u) return x;
    for (int64_t i = 0; i < n; i++) room[i] = x[i] - u[i];
    return room;
}

INLINE NAME(bits) NAME(largest_difference)(const REAL *x, const REAL *u, int64_t n) {
    REAL room[TILE];
    NAME(bits) m = 0;
    if (!u) return NAME(largest)(x, n);
    for (int64_t e = 0; e < n; e += TILE) {
        const int64_t size = n - e < TILE ? n - e : TILE;
        const NAME(bits) a = NAME(largest)(NAME(difference)(x + e, u + e, size, room), size);
        m = a > m ? a : m;
    }
    return m;
}

/* Sum of magnitudes of v − u, or of their squares, in double: a tile's lanes over its rows in order, lanes halved, tiles by pairs. */
static double NAME(sum)(const REAL *v, const REAL *u, int64_t n, int squared) {
    double partial[64];
    REAL room[TILE];
    int depth = 0;
    for (int64_t t = 0; t * TILE < n; t++) {
        const int64_t end = n - t * TILE < TILE ? n - t * TILE : TILE;
        const REAL *x = NAME(difference)(v + t * TILE, u ? u + t * TILE : NULL, end, room);
        double acc[LANES] = {0};
        int64_t e = 0;
        for (; e + LANES <= end; e += LANES)
            for (int l = 0; l < LANES; l++) acc[l] += squared ? (double)x[e + l] * (double)x[e + l] : fabs((double)x[e + l]);
        for (int l = 0; e < end; e++, l++) acc[l] += squared ? (double)x[e] * (double)x[e] : fabs((double)x[e]);
        for (int half = LANES / 2; half; half /= 2)
            for (int l = 0; l < half; l++) acc[l] += acc[l + half];
        partial[depth++] = acc[0];
        depth = add_by_pairs(partial, depth, t + 1);
    }
    return add_rest(partial, depth);
}

/* Of a part of a long row. */
CLONES static void NAME(norms)(void *context, const Part *part) {
    Norms *to = context;
    const int64_t i = part->begin / to->width, size = part->end - part->begin;
    const REAL *v = (const REAL *)to->v + part->begin, *minus = to->minus ? (const REAL *)to->minus + part->begin : NULL;
    to->largest[i] = (double)NAME(from_bits)(NAME(largest_difference)(v, minus, size));
    if (needs_sum(to->g)) to->sums[i] = NAME(sum)(v, minus, size, !(to->g->reach > 0));
}

/* A number whose last place counts 2^-16: half-words stand in its lowest bits. */
#define GRAIN (sizeof(REAL) == 4 ? (REAL)0x1p7 : (REAL)0x1p36)

typedef struct {
    REAL less; /* GRAIN minus what is added to the half-word 2^-16: exact, as is their difference below */
    int zero, top, width;
    uint32_t ones; /* 1 in each of the codes that share a word */
} NAME(Rounding);

/* Codes of `count` lanes of `rows` rows, side by side in one word of a lane, the first row in the lowest bits; inv is a row's.
 * words[j] has the half-words of rows 2j (low) and 2j + 1 of eight: `odd` is the first row's parity. */
INLINE void NAME(round_rows)(const REAL *x, int rows, int count, const REAL *inv, const uint32_t (*words)[LANES], int odd,
                             NAME(Rounding) to, uint32_t *packed) {
    const REAL grain = GRAIN;
    const int least = -to.zero, most = to.top - to.zero;
    const uint32_t zeros = (uint32_t)to.zero * (rows > 1 ? to.ones : 1);
    NAME(bits) place;
    memcpy(&place, &grain, sizeof place);
    for (int l = 0; l < count; l++) {
        uint32_t word = 0;
#pragma GCC unroll 8
        for (int r = rows - 1; r >= 0; r--) {
            const uint32_t half = words[(odd + r) / 2][l] >> (odd + r) % 2 * 16 & 0xFFFF;
            const REAL u = NAME(from_bits)(place | (NAME(bits))half) - to.less;
            int32_t q = (int32_t)FLOOR(x[r * LANES + l] * inv[r] + u);
            q = q < least ? least : q;
            q = q > most ? most : q;
            word = (word << to.width) + (uint32_t)q;
        }
        packed[l] = word + zeros;
    }
}

/* Columns begin..end − 1 of a row of v − u, or of v where u is NULL: whole tiles and blocks, or whole tiles where the one
 * scale of the row is in the payload already. */
CLONES static int NAME(encode)(const Encoding *job, int64_t row, int64_t begin, int64_t end) {
    const Grid *g = job->g;
    const REAL *v = (const REAL *)job->v + row * g->d, *u = job->minus ? (const REAL *)job->minus + row * g->d : NULL;
    const uint32_t id = (uint32_t)job->ids[row];
    uint8_t *out = job->payload + row * g->row_bytes;
    const REAL half = (REAL)g->top / 2;
    const int width = (int)g->width, together = width > 8 ? 1 : width > 4 ? 4 : 8;
    const REAL added = half - (REAL)(g->top / 2) + (g->dithered ? (REAL)0x1p-17 : (REAL)0.5);
    NAME(Rounding) to = {GRAIN - added, (int)g->top / 2, (int)g->top, width, 0};
    for (int r = 0; r < together; r++) to.ones = (to.ones << width) + 1;
    const int64_t before = begin ? begin / g->block : 0; /* blocks; a division costs as much as some entries */
    uint8_t *scales = out + 4 * before, *codes = out + 4 * ceil_div(g->d, g->block) + begin / TILE * 4 * LANES * width;
    uint32_t random[4][LANES];
    REAL scale = 0;
    int64_t next = begin;
    if (!g->dithered) memset(random, 0, sizeof random);
    for (int64_t start = begin; start < end; start += TILE) {
        const int64_t n = end - start < TILE ? end - start : TILE;
        uint32_t tile[TILE], packed[LANES];
        REAL room[TILE], inv[LANES];
        const REAL *x = NAME(difference)(v + start, u ? u + start : NULL, n, room);
        for (int64_t e = 0; e < n;) {
            if (start + e == next) {
                float s;
                const int64_t size = g->d - next < g->block ? g->d - next : g->block;
                const int here = e + size <= n; /* the block lies in this tile: its differences are at hand */
                const REAL *block = here ? x + e : v + next, *minus = here || !u ? NULL : u + next;
                if (job->scaled) memcpy(&s, scales, 4);
                else {
                    const double m = NAME(from_bits)(NAME(largest_difference)(block, minus, size));
                    if (!(m < INFINITY)) return 0;
                    const double sum = needs_sum(g) ? NAME(sum)(block, minus, size, !(g->reach > 0)) : 0;
                    if (!scale_above(size_of(g, m, sum, size), &s)) return 0;
                    memcpy(scales, &s, 4);
                }
                scale = s > 0 ? half / (REAL)s : 0;
                scales += 4, next += g->block;
            }
            for (const int64_t until = next - start < n ? next - start : n; e < until; e += LANES) inv[e / LANES] = scale;
        }
        for (int r = 0, rows; r * LANES < n; r += rows) {
            const int64_t e = r * LANES;
            const uint32_t(*words)[LANES] = (const uint32_t(*)[LANES])random + r % 8 / 2;
            if (r % 8 == 0) {
                if (g->dithered) philox(job->key, id, (uint32_t)((start + e) / 8), n < LANES ? (int)n : LANES, random);
                if (end - start > TILE) {
                    fetch(v + start + TILE + e, 8 * LANES * sizeof(REAL));
                    if (u) fetch(u + start + TILE + e, 8 * LANES * sizeof(REAL));
                }
            }
            rows = n == TILE ? together : 1;
            uint32_t *one = n == TILE ? packed : tile + e;
            if (rows == 8) NAME(round_rows)(x + e, 8, LANES, inv + r, words, 0, to, packed);
            else if (rows == 4) NAME(round_rows)(x + e, 4, LANES, inv + r, words, 0, to, packed);
            else if (n - e >= LANES) NAME(round_rows)(x + e, 1, LANES, inv + r, words, r % 2, to, one);
            else NAME(round_rows)(x + e, 1, (int)(n - e), inv + r, words, r % 2, to, one);
            if (n == TILE) put_words(packed, codes, r * width, rows * width);
        }
        if (n == TILE) codes += 4 * LANES * width;
        else pack_stream(tile, n, width, codes);
    }
    return 1;
}
#undef GRAIN

static void NAME(encode_part)(void *context, const Part *part) {
    const Encoding *job = context;
    for (int64_t i = part->first; i < part->last; i++) {
        if (__atomic_load_n(&job->failed[i], __ATOMIC_RELAXED)) continue;
        if (!NAME(encode)(job, i, part->begin, part->end))
            __atomic_store_n(&job->failed[i], 1, __ATOMIC_RELAXED);
    }
}

/* Where decoded entries q go: out = q; or with a reference u, out = u + q where out is wanted, and u ← u + η q. */
typedef struct {
    REAL *out, *u, eta;
} NAME(Target);

INLINE void NAME(expand_row)(const uint32_t *codes, int count, uint32_t top, REAL half, REAL step, const NAME(Target) *t, int64_t e) {
    int32_t c[LANES];
    REAL q[LANES];
    for (int l = 0; l < count; l++) c[l] = (int32_t)(codes[l] < top ? codes[l] : top);
    if (!t->u) {
        for (int l = 0; l < count; l++) t->out[e + l] = ((REAL)c[l] - half) * step;
        return;
    }
    REAL *restrict u = t->u + e;
    for (int l = 0; l < count; l++) q[l] = ((REAL)c[l] - half) * step;
    if (t->out) {
        REAL *restrict out = t->out + e;
        for (int l = 0; l < count; l++) out[l] = u[l] + q[l];
    }
    for (int l = 0; l < count; l++) u[l] += t->eta * q[l];
}

INLINE int NAME(decode)(const uint8_t *in, const NAME(Target) *t, const Grid *g, REAL gain, int64_t begin, int64_t end) {
    const REAL half = (REAL)g->top / 2;
    const int width = (int)g->width;
    const uint32_t top = (uint32_t)g->top, mask = (1u << width) - 1;
    const int64_t before = begin ? begin / g->block : 0;
    const uint8_t *scales = in + 4 * before, *codes = in + 4 * ceil_div(g->d, g->block) + begin / TILE * 4 * LANES * width;
    REAL step = 0;
    int64_t next = begin;
    for (int64_t start = begin; start < end; start += TILE) {
        const int64_t n = end - start < TILE ? end - start : TILE;
        uint32_t tile[TILE], row[LANES];
        if (n == TILE) {
            memcpy(tile, codes, (size_t)(4 * LANES * width));
            codes += 4 * LANES * width;
        } else {
            uint8_t padded[TILE * WIDEST / 8 + 4];
            const size_t size = (size_t)ceil_div(n * width, 8);
            memcpy(padded, codes, size);
            memset(padded + size, 0, 4);
            unpack_stream(padded, n, width, tile);
        }
        for (int r = 0; r * LANES < n; r++) {
            const int64_t e = start + r * LANES;
            if (t->u && end - start > TILE) fetch(t->u + e + TILE, LANES * sizeof(REAL));
            if (e == next) {
                float s;
                memcpy(&s, scales, 4);
                if (!(s == 0 || (s >= SMALLEST_SCALE && s <= LARGEST_SCALE))) return 0;
                step = (REAL)s / half * gain;
                scales += 4, next += g->block;
            }
            if (n == TILE) {
                const int shift = r * width % 32;
                const uint32_t *from = tile + r * width / 32 * LANES;
                if (shift + width > 32)
                    for (int l = 0; l < LANES; l++) row[l] = (from[l] >> shift | from[LANES + l] << (32 - shift)) & mask;
                else
                    for (int l = 0; l < LANES; l++) row[l] = from[l] >> shift & mask;
                NAME(expand_row)(row, LANES, top, half, step, t, e);
            } else if (n - r * LANES >= LANES) {
                NAME(expand_row)(tile + r * LANES, LANES, top, half, step, t, e);
            } else {
                NAME(expand_row)(tile + r * LANES, (int)(n - r * LANES), top, half, step, t, e);
            }
        }
    }
    return 1;
}

CLONES static void NAME(decode_part)(void *context, const Part *part) {
    Decoding *d = context;
    for (int64_t i = part->first; i < part->last && !__atomic_load_n(&d->bad, __ATOMIC_RELAXED); i++) {
        const int64_t at = i * d->g->d;
        const NAME(Target) to = {d->out ? (REAL *)d->out + at : NULL, d->u ? (REAL *)d->u + at : NULL, (REAL)d->eta};
        if (!NAME(decode)(d->payload + i * d->g->row_bytes, &to, d->g, (REAL)d->gain, part->begin, part->end))
            __atomic_store_n(&d->bad, 1, __ATOMIC_RELAXED);
    }
}

#endif
