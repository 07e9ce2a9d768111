/* The rotated quantizer. compressors/rotated.py defines eden_encode and eden_decode, and the equations (1) to (4).
 *
 * These kernels give its bits with any instruction set and any number of threads. Compile with -ffp-contract=off.
 * Arguments are contiguous buffers of a checked type and shape; a wrong one raises ValueError. The GIL is released.
 */
#pragma GCC diagnostic ignored "-Wpsabi" /* functions that take vectors are always inlined */
#include "buffers.h"
#include "threads.h"

/* The random words and the quantizer of dense.c, for eden_ranges.h. Their functions for Python stay unused. */
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wunused-function"
#include "philox.h"
#include "dense_shared.h"
#include "dense_random.h"
#include "dense_finite.h"
#include "dense_quantize.h"
#pragma GCC diagnostic pop

enum { SHORTEST = 64, BLOCK = 256, WIDTH = 8 }; /* entries of the smallest block, of the largest, and of a vector */
enum { PER_THREAD = 1 << 17 };                  /* entries that are enough to start a thread */
#define SIGN 0x80000000u
#define UNROLLED _Pragma("GCC unroll 8")

typedef float Floats __attribute__((vector_size(4 * WIDTH), may_alias));
typedef uint32_t Words __attribute__((vector_size(4 * WIDTH), may_alias));

static const float MEAN_MAGNITUDE = 0.7979f, HEADROOM = 256, SMALLEST_SUM = 0x1p-119f, SCALE_LIMIT = 0x1p122f;
static const Words LANE = {0, 1, 2, 3, 4, 5, 6, 7};
static const Floats LEVELS[] = {
    [1] = {0.7979f},
    [2] = {0.4528f, 1.5104f},
    [3] = {0.2451f, 0.7560f, 1.3439f, 2.1519f},
    [4] = {0.1284f, 0.3880f, 0.6568f, 0.9423f, 1.2562f, 1.6180f, 2.0690f, 2.7326f},
};

typedef struct {
    int64_t d, blocks; /* entries and whole blocks of a row */
    int64_t header_bytes, row_bytes;
    int size, tail; /* entries of a block, and after the last whole one */
    int bits, doubles;
} Layout;

typedef struct {
    Layout layout;
    const uint32_t *seeds;
    const void *v, *minus;
    uint8_t *payload;
    char *failed;
} Encode;

typedef struct {
    Layout layout;
    const uint8_t *payload;
    void *u, *out;
    double step;
    int damaged;
} Decode;

/* --- Vectors ------------------------------------------------------------------------------------------------------ */

INLINE Floats lookup(Floats table, Words index) {
#ifdef __clang__
    Floats found;
    for (int lane = 0; lane < WIDTH; lane++) found[lane] = table[index[lane] % WIDTH];
    return found;
#else
    return __builtin_shuffle(table, index);
#endif
}

INLINE Floats magnitude(Floats x) { return (Floats)((Words)x & ~SIGN); }

/* Negate the lanes in which the highest bit of `signs` is set. */
INLINE Floats flip(Floats x, Words signs) { return (Floats)((Words)x ^ (signs & SIGN)); }

/* 1 where a > b and 0 elsewhere, for magnitudes. NaN is the largest. */
INLINE Words exceeds(Floats a, Floats b) { return ((Words)b - (Words)a) >> 31; }

INLINE uint32_t or_of_lanes(Words x) {
    UNROLLED for (uint32_t half = WIDTH / 2; half; half /= 2) x |= (Words)lookup((Floats)x, LANE ^ half);
    return x[0];
}

/* The sum of 32 lanes, by halving. */
INLINE float total(const Floats sums[4]) {
    Floats x = (sums[0] + sums[2]) + (sums[1] + sums[3]);
    UNROLLED for (uint32_t half = WIDTH / 2; half; half /= 2) x += lookup(x, LANE ^ half);
    return x[0];
}

INLINE float divisor(float sum) { return sum > SMALLEST_SUM ? sum : SMALLEST_SUM; }

/* --- The rotation ------------------------------------------------------------------------------------------------- */

INLINE Words signs_of(uint32_t seed, int64_t block, int turn) {
    Words words = seed + (LANE + (uint32_t)(16 * block + 8 * turn)) * 0x9E3779B9u;
    words = (words ^ words >> 16) * 0x85EBCA6Bu;
    words = (words ^ words >> 13) * 0xC2B2AE35u;
    return words ^ words >> 16;
}

/* The Hadamard transform across up to 8 vectors. */
INLINE void butterflies(Floats *x, int count) {
    UNROLLED for (int stage = 0; stage < 3; stage++) {
        UNROLLED for (int low = 0; low < count; low++) {
            const int high = low | 1 << stage;
            if (high == low || high >= count) continue;
            const Floats difference = x[low] - x[high];
            x[low] += x[high];
            x[high] = difference;
        }
    }
}

/* y ← D' H D factor · y with an unnormalized H, where D has the signs `before` and D' the signs `after`. */
INLINE void hadamard(Floats *y, int size, float factor, Words before, Words after) {
    const int groups = size / SHORTEST;
    Floats x[8];
    for (int group = 0; group < groups; group++) {
        UNROLLED for (int i = 0; i < 8; i++) x[i] = flip(y[8 * group + i] * factor, before << i);
        UNROLLED for (int i = 0; i < 8; i++) x[i] = lookup(x[i], LANE ^ 1) + flip(x[i], LANE << 31);
        UNROLLED for (int i = 0; i < 8; i++) x[i] = lookup(x[i], LANE ^ 2) + flip(x[i], LANE << 30);
        UNROLLED for (int i = 0; i < 8; i++) x[i] = lookup(x[i], LANE ^ 4) + flip(x[i], LANE << 29);
        butterflies(x, 8);
        UNROLLED for (int i = 0; i < 8; i++) y[8 * group + i] = x[i];
        before <<= 8;
    }
    for (int i = 0; i < 8; i++) {
        UNROLLED for (int group = 0; group < groups; group++) x[group] = y[8 * group + i];
        butterflies(x, groups);
        UNROLLED for (int group = 0; group < groups; group++) y[8 * group + i] = flip(x[group], after << 8 * group);
        after <<= 1;
    }
}

INLINE void rotate_block(Floats *y, int size, uint32_t seed, int64_t block, int back) {
    const Words first = signs_of(seed, block, 0), second = signs_of(seed, block, 1), positive = {0};
    hadamard(y, size, 1.0f / (float)size, back ? positive : first, second);
    hadamard(y, size, 1.0f, positive, back ? first : positive);
}

/* (1). Here and below, constant arguments give each case its own unrolled loops. */
CLONES static void rotate(Floats *y, int size, uint32_t seed, int64_t block) {
    if (size == 256) rotate_block(y, 256, seed, block, 0);
    else if (size == 128) rotate_block(y, 128, seed, block, 0);
    else rotate_block(y, 64, seed, block, 0);
}

CLONES static void rotate_back(Floats *y, int size, uint32_t seed, int64_t block) {
    if (size == 256) rotate_block(y, 256, seed, block, 1);
    else if (size == 128) rotate_block(y, 128, seed, block, 1);
    else rotate_block(y, 64, seed, block, 1);
}

/* --- Encoding ----------------------------------------------------------------------------------------------------- */

/* Write the codes (2) and return the scale (3). Both y and the codes are padded with zeros to a multiple of 32. */
INLINE float quantize(const Floats *y, int count, int bits, uint8_t *codes) {
    const Floats levels = LEVELS[bits], thresholds = (levels + lookup(levels, LANE + 1)) / 2;
    Floats magnitudes[4] = {{0}}, squares[4] = {{0}}, inner[4] = {{0}};
    for (int i = 0; i * WIDTH < count; i += 4) {
        UNROLLED for (int k = 0; k < 4; k++) magnitudes[k] += magnitude(y[i + k]);
    }
    const float inverse = MEAN_MAGNITUDE * (float)count / divisor(total(magnitudes));
    for (int i = 0; i * WIDTH < count; i += 4) {
        UNROLLED for (int k = 0; k < 4; k++) {
            const Floats z = magnitude(y[i + k]) * inverse;
            Words index = {0};
            UNROLLED for (int bit = bits - 2; bit >= 0; bit--) /* binary search */
                index |= exceeds(z, lookup(thresholds, index + ((1u << bit) - 1))) << bit;
            squares[k] += z * z;
            inner[k] += lookup(levels, index) * z;
            const Words code = index | (Words)y[i + k] >> 31 << (bits - 1);
            const uint32_t packed = or_of_lanes(code << LANE * (uint32_t)bits);
            memcpy(codes + (i + k) * bits, &packed, 4);
        }
    }
    const float scale = total(squares) / divisor(total(inner)) / inverse;
    return scale < SCALE_LIMIT ? scale : SCALE_LIMIT;
}

CLONES static void write_block(const Layout *layout, uint8_t *payload, int64_t block, const Floats *y, int count) {
    const int bits = layout->bits;
    uint8_t codes[BLOCK / 2];
    float scale;
    if (bits == 1) scale = quantize(y, count, 1, codes);
    else if (bits == 2) scale = quantize(y, count, 2, codes);
    else if (bits == 3) scale = quantize(y, count, 3, codes);
    else scale = quantize(y, count, 4, codes);
    memcpy(payload + 4 + 4 * block, &scale, 4);
    memcpy(payload + layout->header_bytes + block * layout->size / 8 * bits, codes, (size_t)ceil_div(count * bits, 8));
}

/* Request the entries that are due two blocks later, so that memory works during the rotation. */
INLINE void prefetch(const Layout *layout, const void *array, int64_t start) {
    const int64_t item = layout->doubles ? 8 : 4;
    for (int64_t byte = 0; array && byte < BLOCK * item; byte += 64)
        __builtin_prefetch((const void *)((uintptr_t)array + (uintptr_t)((start + 2 * BLOCK) * item + byte)));
}

#define LOAD(Real)                                                                           \
    const Real *v = job->v, *minus = job->minus;                                             \
    for (int64_t e = 0; e < count; e++) {                                                    \
        const float entry = (float)(minus ? v[start + e] - minus[start + e] : v[start + e]); \
        refused |= !(fabsf(entry) <= LARGEST_SCALE);                                         \
        x[e] = entry / HEADROOM;                                                             \
    }

/* Read `count` entries into x, and return whether all may be sent. */
INLINE int load(const Encode *job, int64_t start, int count, float *restrict x) {
    int refused = 0;
    if (job->layout.doubles) {
        LOAD(double)
    } else {
        LOAD(float)
    }
    prefetch(&job->layout, job->v, start);
    prefetch(&job->layout, job->minus, start);
    return !refused;
}

/* x has the last whole block and the tail. Rotate the window at its end, and write the tail. */
static void encode_tail(const Layout *layout, uint8_t *payload, uint32_t seed, float *x) {
    Floats window[BLOCK / WIDTH];
    memcpy(window, x + layout->tail, sizeof(float) * layout->size);
    rotate(window, layout->size, seed, layout->blocks);
    memcpy(x + layout->tail, window, sizeof(float) * layout->size);
    memset(x + layout->size + layout->tail, 0, sizeof(float) * (layout->size - layout->tail));
    write_block(layout, payload, layout->blocks, (Floats *)(x + layout->size), layout->tail);
}

CLONES static void encode(void *context, const Part *part) {
    const Encode *job = context;
    const Layout *layout = &job->layout;
    Floats y[2 * BLOCK / WIDTH];
    for (int64_t row = part->first; row < part->last; row++) {
        uint8_t *payload = job->payload + row * layout->row_bytes;
        const uint32_t seed = job->seeds[row];
        if (part->begin == 0) memcpy(payload, &seed, 4);
        for (int64_t block = part->begin; block < part->end; block++) {
            const int tail = block == layout->blocks - 1 ? layout->tail : 0;
            if (!load(job, row * layout->d + block * layout->size, layout->size + tail, (float *)y))
                __atomic_store_n(job->failed + row, 1, __ATOMIC_RELAXED);
            if (tail) encode_tail(layout, payload, seed, (float *)y);
            rotate(y, layout->size, seed, block);
            write_block(layout, payload, block, y, layout->size);
        }
    }
}

/* --- Decoding ----------------------------------------------------------------------------------------------------- */

/* The entries for the eight codes in the highest bytes of `packed`. */
INLINE Floats dequantize(uint32_t packed, uint32_t bits, Floats levels) {
    const Words top = packed << (WIDTH - 1 - LANE) * bits; /* each lane's code in its highest bits */
    return flip(lookup(levels, (top & ~SIGN) >> (32 - bits)), top);
}

/* Set y = S c, and return whether the scale is valid. */
INLINE int read_block(const Layout *layout, const uint8_t *payload, int64_t block, Floats *y, int count) {
    const int bits = layout->bits, vectors = count / WIDTH;
    const uint8_t *codes = payload + layout->header_bytes + block * layout->size / 8 * bits;
    float scale;
    memcpy(&scale, payload + 4 + 4 * block, 4);
    const Floats levels = LEVELS[bits] * scale;
    for (int i = 0; i < vectors; i++) {
        uint32_t packed;
        codes += bits;
        memcpy(&packed, codes - 4, 4); /* a word that ends with the codes lies within the payload */
        y[i] = dequantize(packed, bits, levels);
    }
    if (count % WIDTH) {
        uint32_t packed = 0;
        memcpy(&packed, codes, (size_t)ceil_div(count % WIDTH * bits, 8));
        y[vectors] = dequantize(packed << (32 - 8 * bits), bits, levels);
    }
    return scale >= 0 && scale <= SCALE_LIMIT;
}

/* x · HEADROOM, or the largest float of that sign if the product overflows. */
INLINE float restored(float x) {
    union {
        float value;
        uint32_t word;
    } product = {x * HEADROOM};
    product.word -= (product.word & ~SIGN) == 0x7F800000u;
    return product.value;
}

#define STORE(Real)                                                                          \
    Real *u = job->u, *out = job->out;                                                       \
    const Real step = (Real)job->step;                                                       \
    for (int64_t e = 0; e < count; e++) {                                                    \
        const Real q = restored(x[e]);                                                       \
        if (out) out[start + e] = u ? u[start + e] + q : q;                                  \
        if (u) u[start + e] += step * q;                                                     \
    }

INLINE void store(const Decode *job, int64_t start, int count, const float *restrict x) {
    if (job->layout.doubles) {
        STORE(double)
    } else {
        STORE(float)
    }
    prefetch(&job->layout, job->u, start);
    prefetch(&job->layout, job->out, start);
}

CLONES static void decode(void *context, const Part *part) {
    Decode *job = context;
    const Layout *layout = &job->layout;
    const int size = layout->size;
    Floats y[2 * BLOCK / WIDTH], window[BLOCK / WIDTH];
    int valid = 1;
    for (int64_t row = part->first; row < part->last; row++) {
        const uint8_t *payload = job->payload + row * layout->row_bytes;
        uint32_t seed;
        memcpy(&seed, payload, 4);
        for (int64_t block = part->begin; block < part->end; block++) {
            const int tail = block == layout->blocks - 1 ? layout->tail : 0;
            valid &= read_block(layout, payload, block, y, size);
            rotate_back(y, size, seed, block);
            if (tail) {
                valid &= read_block(layout, payload, block + 1, y + size / WIDTH, tail);
                memcpy(window, (float *)y + tail, sizeof(float) * size);
                rotate_back(window, size, seed, block + 1);
                memcpy((float *)y + tail, window, sizeof(float) * size);
            }
            store(job, row * layout->d + block * size, size + tail, (float *)y);
        }
    }
    if (!valid) __atomic_store_n(&job->damaged, 1, __ATOMIC_RELAXED);
}

/* --- Python ------------------------------------------------------------------------------------------------------- */

/* Fill in the layout, and return whether the arguments describe one. */
static int lay_out(Layout *layout, int64_t d, int64_t bits, int64_t row_bytes, char real) {
    if (d < SHORTEST || bits < 1 || bits > 4) return 0;
    int size = BLOCK;
    while (size > d) size /= 2;
    const int64_t header_bytes = 4 + 4 * ceil_div(d, size);
    *layout = (Layout){d, d / size, header_bytes, row_bytes, size, (int)(d % size), (int)bits, real == 'd'};
    return row_bytes == layout->header_bytes + ceil_div(d * bits, 8);
}

static const char WRONG_LAYOUT[] = "give 1 to 4 bits, rows of at least 64 entries, and a payload of their size";

static void share_blocks(const Layout *layout, int64_t rows, Work *body, void *job) {
    const int count = threads_for(rows * layout->d, PER_THREAD);
    share(count, rows, ceil_div(PART, layout->d), layout->blocks, PART / BLOCK, body, job);
}

static void run_blocks(const Layout *layout, int64_t rows, Work *body, void *job) {
    PyThreadState *own = unlock(rows * layout->d);
    share_blocks(layout, rows, body, job);
    lock(own);
}

FUNCTION(eden_encode) {
    const uint32_t *seeds;
    const void *v, *minus;
    uint8_t *payload;
    int64_t bits, rows = ANY, d = ANY, row_bytes = ANY;
    TAKE(ARGUMENT('I', 0, seeds, &rows), IN(v, &rows, &d), MAYBE(minus, &rows, &d), OUT(payload, &rows, &row_bytes),
         IN(bits, NULL));
    Encode job = {.seeds = seeds, .v = v, .minus = minus, .payload = payload};
    NEED(lay_out(&job.layout, d, bits, row_bytes, call->real), WRONG_LAYOUT);
    job.failed = PyMem_Calloc((size_t)rows + 1, 1);
    if (job.failed) run_blocks(&job.layout, rows, encode, &job);
    return done(call, failures(job.failed, rows));
}

FUNCTION(eden_decode) {
    const uint8_t *payload;
    void *u, *out;
    double step;
    int64_t bits, rows = ANY, d = ANY, row_bytes = ANY;
    TAKE(IN(payload, &rows, &row_bytes), MAYBE_OUT(u, &rows, &d), MAYBE_OUT(out, &rows, &d), IN(bits, NULL),
         IN(step, NULL));
    Decode job = {.payload = payload, .u = u, .out = out, .step = step};
    NEED(lay_out(&job.layout, d, bits, row_bytes, call->real), WRONG_LAYOUT);
    run_blocks(&job.layout, rows, decode, &job);
    return done(call, PyBool_FromLong(!job.damaged));
}

#include "common_model.h"
#include "eden_ranges.h"

static PyMethodDef methods[] = {
    METHOD(use_threads), METHOD(eden_encode), METHOD(eden_decode), METHOD(eden_encode_ranges), METHOD(eden_advance_ranges),
    METHOD(common_send), METHOD(common_average), METHOD(common_pull), {NULL, NULL, 0, NULL}};

MODULE("decentral.kernels._eden", "Kernels for decentral.compressors.rotated.");

PyMODINIT_FUNC PyInit__eden(void) {
    select_philox();
    return PyModule_Create(&module);
}
