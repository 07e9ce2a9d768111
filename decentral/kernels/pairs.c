/* Fused kernels for the six passes of an exchange between two partners. pairs.py defines them and describes their arguments.
 *
 * They give the bits of the NumPy code, with any vector width and any number of threads. Compile with -ffp-contract=off.
 * Unlike training.c they do not flush subnormal numbers, which would change the bits. The optimizer's moments, which decay to
 * such numbers, are only added to here.
 * Arguments are contiguous buffers of a checked type and shape; a wrong one raises ValueError. The GIL is released.
 *
 * The file includes itself twice, with REAL = float and double.
 */
#ifndef REAL

#pragma GCC optimize("no-trapping-math")
#include "buffers.h"
#include "threads.h"

enum { BLOCK = 256, CODES = BLOCK / 2 };        /* entries of a block; bytes of its codes */
enum { AHEAD = 2048 };                          /* bytes */
enum { SHORT = 1 << 16, PER_THREAD = 1 << 20 }; /* entries of all arrays: too few to release the GIL; enough to start a thread */
enum { INVALID = 0x7F80, MOST = (1 << 30) - 64 };
static const float MARGIN = (float)(1.5 / 7), FORGET = 0.8f, FIRST_GUESS = 0x1p-12f, SMALLEST = 0x1p-100f, LARGEST = 0x1p120f;

#define ALIGNED __attribute__((aligned(64)))
static uint32_t multipliers[BLOCK] ALIGNED; /* filled when the module is loaded */

typedef struct {
    const void *x;
    const float *reach;
    uint16_t *unit;
    int64_t n;
} Propose;

/* What determines the integers a. */
typedef struct {
    const void *x;
    const uint16_t *unit;
    const float *dither;
    int64_t n;
} Grid;

typedef struct {
    Grid grid;
    uint8_t *codes;
    uint32_t *sums;
} Encode;

typedef struct {
    const uint8_t *codes, *other_codes;
    const uint32_t *sums, *other_sums;
    uint8_t *failed;
} Verify;

typedef struct {
    Grid grid;
    const int64_t *chosen;
    int32_t *out;
} Integers;

typedef struct {
    const int64_t *chosen;
    const uint8_t *high, *codes, *other_high, *other_codes;
    const uint32_t *sums, *other_sums;
    int32_t *steps;
    uint8_t *failed;
} Widen;

typedef struct {
    const uint8_t *codes, *other_codes;
    const int32_t *rows, *repaired; /* `rows` is NULL if nothing was repaired */
    const uint16_t *unit;
    const float *gain;
    float *reach;
    void *x, *dual, *moment;
    double weight, carry;
    int64_t n;
} Apply;

/* As np.maximum: NaN if either is NaN. */
INLINE float maximum(float a, float b) { return a > b || a != a ? a : b; }

INLINE int block_size(int64_t n, int64_t block) { return n - block * BLOCK < BLOCK ? (int)(n - block * BLOCK) : BLOCK; }

/* Request the bytes that lie AHEAD bytes further on. The hint may point past the end of an array. */
INLINE void prefetch(const void *from, int bytes) {
    for (int i = 0; i < bytes; i += 64) __builtin_prefetch((const char *)from + AHEAD + i);
}

INLINE float to_float(uint16_t half) {
    const uint32_t bits = (uint32_t)half << 16;
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

/* The unit of a valid block. */
INLINE uint16_t unit_for(float largest, float reach, float finest) {
    const float wanted = reach > 0 ? reach * MARGIN : largest * FIRST_GUESS;
    float spacing = maximum(maximum(wanted, largest * finest), SMALLEST);
    if (spacing > LARGEST / 16) spacing = LARGEST / 16;
    uint32_t bits;
    memcpy(&bits, &spacing, sizeof bits);
    return (uint16_t)((bits + 0xFFFF) >> 16 | 1);
}

/* The residue modulo 2·half that lies in [−half, half). */
INLINE int32_t wrapped(int32_t difference, int32_t half) { return ((difference + half) & (2 * half - 1)) - half; }

/* The differences of a block from four bits. */
INLINE void steps_of(const uint8_t *restrict own, const uint8_t *restrict other, int32_t *restrict steps) {
    for (int k = 0; k < CODES; k++) {
        steps[k] = wrapped(own[k] - other[k], 8);
        steps[CODES + k] = wrapped((own[k] >> 4) - (other[k] >> 4), 8);
    }
}

INLINE uint32_t checksum(const int32_t *a) {
    uint32_t sum = 0;
    for (int k = 0; k < BLOCK; k++) sum += multipliers[k] * (uint32_t)a[k];
    return sum;
}

INLINE uint32_t longest(const int32_t *steps) {
    int32_t least = 0, most = 0;
    for (int k = 0; k < BLOCK; k++) {
        least = steps[k] < least ? steps[k] : least;
        most = steps[k] > most ? steps[k] : most;
    }
    const uint32_t down = -(uint32_t)least, up = (uint32_t)most;
    return down > up ? down : up;
}

INLINE uint8_t contradicted(const int32_t *steps, uint32_t half, uint32_t expected) {
    return checksum(steps) != expected || longest(steps) == half;
}

/* In all passes, the columns of a part are blocks, or entries of `chosen`. */
CLONES static void verify(void *context, const Part *part) {
    const Verify job = *(const Verify *)context;
    for (int64_t block = part->begin; block < part->end; block++) {
        int32_t steps[BLOCK] ALIGNED;
        steps_of(job.codes + block * CODES, job.other_codes + block * CODES, steps);
        job.failed[block] = contradicted(steps, 8, job.sums[block] - job.other_sums[block]);
    }
}

CLONES static void widen(void *context, const Part *part) {
    const Widen job = *(const Widen *)context;
    for (int64_t row = part->begin; row < part->end; row++) {
        const int64_t block = job.chosen[row];
        const uint8_t *own = job.codes + block * CODES, *other = job.other_codes + block * CODES;
        const uint8_t *high = job.high + row * BLOCK, *other_high = job.other_high + row * BLOCK;
        int32_t steps[BLOCK] ALIGNED;
        for (int k = 0; k < CODES; k++) {
            steps[k] = (own[k] & 15) - (other[k] & 15);
            steps[CODES + k] = (own[k] >> 4) - (other[k] >> 4);
        }
        for (int k = 0; k < BLOCK; k++) steps[k] = wrapped(steps[k] + 16 * (high[k] - other_high[k]), 2048);
        memcpy(job.steps + row * BLOCK, steps, sizeof steps);
        job.failed[row] = contradicted(steps, 2048, job.sums[block] - job.other_sums[block]);
    }
}

#define ABS BY_PRECISION(fabsf, fabs)
#define COPYSIGN BY_PRECISION(copysignf, copysign)
#define FINEST BY_PRECISION(0x1p-22f, 0x1p-29f)
#define SOURCE "pairs.c"
#include "precisions.h"

/* --- Python --------------------------------------------------------------------------------------------------------- */

/* Run a pass over some blocks of `arrays` arrays. */
static void run(int64_t arrays, int64_t blocks, Work *body, void *context) {
    const int64_t entries = arrays * blocks * BLOCK;
    PyThreadState *state = entries > SHORT ? PyEval_SaveThread() : NULL;
    share(threads_for(entries, PER_THREAD), 1, 1, blocks, PART / BLOCK, body, context);
    if (state) PyEval_RestoreThread(state);
}

static int are_blocks(const int64_t *chosen, int64_t count, int64_t blocks) {
    for (int64_t row = 0; row < count; row++)
        if (chosen[row] < 0 || chosen[row] >= blocks) return 0;
    return 1;
}

static int are_below(const int32_t *rows, int64_t blocks, int64_t count) {
    for (int64_t block = 0; block < blocks; block++)
        if (rows[block] >= count) return 0;
    return 1;
}

FUNCTION(pairs_propose) {
    const void *x;
    const float *reach;
    uint16_t *unit;
    int64_t n = ANY, blocks = ANY;
    TAKE(IN(x, &n), ARGUMENT('f', 0, reach, &blocks), ARGUMENT('H', WRITTEN, unit, &blocks));
    NEED(blocks == ceil_div(n, BLOCK), "reach and unit must have one entry per block");
    Propose job = {x, reach, unit, n};
    run(1, blocks, OF_REAL(propose), &job);
    return done(call, none());
}

FUNCTION(pairs_encode) {
    const void *x;
    const uint16_t *unit;
    const float *dither;
    uint8_t *codes;
    uint32_t *sums;
    int64_t n = ANY, blocks = ANY, width = BLOCK, bytes = CODES;
    TAKE(IN(x, &n), ARGUMENT('H', 0, unit, &blocks), ARGUMENT('f', 0, dither, &width), OUT(codes, &blocks, &bytes),
         ARGUMENT('I', WRITTEN, sums, &blocks));
    NEED(blocks == ceil_div(n, BLOCK), "unit, codes and sums must have one row per block");
    Encode job = {{x, unit, dither, n}, codes, sums};
    run(2, blocks, OF_REAL(encode), &job);
    return done(call, none());
}

FUNCTION(pairs_verify) {
    const uint8_t *codes, *other_codes;
    const uint32_t *sums, *other_sums;
    uint8_t *failed;
    int64_t blocks = ANY, bytes = CODES;
    TAKE(IN(codes, &blocks, &bytes), ARGUMENT('I', 0, sums, &blocks), IN(other_codes, &blocks, &bytes),
         ARGUMENT('I', 0, other_sums, &blocks), OUT(failed, &blocks));
    Verify job = {codes, other_codes, sums, other_sums, failed};
    run(1, blocks, verify, &job);
    return done(call, none());
}

FUNCTION(pairs_integers) {
    const void *x;
    const int64_t *chosen;
    const uint16_t *unit;
    const float *dither;
    int32_t *out;
    int64_t n = ANY, blocks = ANY, count = ANY, width = BLOCK;
    TAKE(IN(x, &n), IN(chosen, &count), ARGUMENT('H', 0, unit, &blocks), ARGUMENT('f', 0, dither, &width),
         ARGUMENT('i', WRITTEN, out, &count, &width));
    NEED(blocks == ceil_div(n, BLOCK), "unit must have one entry per block");
    NEED(are_blocks(chosen, count, blocks), "chosen must have numbers of blocks");
    Integers job = {{x, unit, dither, n}, chosen, out};
    run(2, count, OF_REAL(integers), &job);
    return done(call, none());
}

FUNCTION(pairs_widen) {
    const int64_t *chosen;
    const uint8_t *high, *codes, *other_high, *other_codes;
    const uint32_t *sums, *other_sums;
    int32_t *steps;
    uint8_t *failed;
    int64_t blocks = ANY, count = ANY, width = BLOCK, bytes = CODES;
    TAKE(IN(chosen, &count), IN(high, &count, &width), IN(codes, &blocks, &bytes), ARGUMENT('I', 0, sums, &blocks),
         IN(other_high, &count, &width), IN(other_codes, &blocks, &bytes), ARGUMENT('I', 0, other_sums, &blocks),
         ARGUMENT('i', WRITTEN, steps, &count, &width), OUT(failed, &count));
    NEED(are_blocks(chosen, count, blocks), "chosen must have numbers of blocks");
    Widen job = {chosen, high, codes, other_high, other_codes, sums, other_sums, steps, failed};
    run(2, count, widen, &job);
    return done(call, none());
}

FUNCTION(pairs_apply) {
    const uint8_t *codes, *other_codes;
    const int32_t *rows, *repaired;
    const uint16_t *unit;
    const float *gain;
    float *reach;
    void *x, *dual, *moment;
    double weight, carry;
    int64_t n = ANY, blocks = ANY, count = ANY, width = BLOCK, bytes = CODES;
    TAKE(IN(codes, &blocks, &bytes), IN(other_codes, &blocks, &bytes), ARGUMENT('i', 0, rows, &blocks),
         ARGUMENT('i', 0, repaired, &count, &width), ARGUMENT('H', 0, unit, &blocks), ARGUMENT('f', 0, gain, &blocks), MAYBE_OUT(x, &n),
         ARGUMENT('f', WRITTEN | OPTIONAL, reach, &blocks), MAYBE_OUT(dual, &n), MAYBE_OUT(moment, &n), IN(weight), IN(carry));
    NEED(x || dual, "x or dual must be given");
    NEED(blocks == ceil_div(n, BLOCK), "codes must have one row per block");
    NEED(!count || are_below(rows, blocks, count), "rows must have rows of repaired, or -1");
    Apply job = {codes, other_codes, count ? rows : NULL, repaired, unit, gain, reach, x, dual, moment, weight, carry, n};
    run(4, blocks, OF_REAL(apply), &job);
    return done(call, none());
}

static PyMethodDef methods[] = {METHOD(use_threads),    METHOD(pairs_propose), METHOD(pairs_encode), METHOD(pairs_verify),
                                METHOD(pairs_integers), METHOD(pairs_widen),   METHOD(pairs_apply),  {NULL, NULL, 0, NULL}};

MODULE("decentral.kernels._pairs", "Fused kernels for decentral.kernels.pairs.");

PyMODINIT_FUNC PyInit__pairs(void) {
    uint32_t power = 1;
    for (int k = 0; k < BLOCK; k++) {
        power *= 0x9E3779B1u;
        multipliers[k] = power;
    }
    return PyModule_Create(&module);
}

#else /* --- for REAL = float and double ---------------------------------------------------------------------------- */

/* The BLOCK entries of a block. A short block is copied to `padded` and filled up with zeros. */
INLINE const REAL *NAME(entries)(const REAL *x, int64_t n, int64_t block, REAL *padded) {
    const int size = block_size(n, block);
    if (size == BLOCK) return x + block * BLOCK;
    memset(padded, 0, BLOCK * sizeof(REAL));
    memcpy(padded, x + block * BLOCK, (size_t)size * sizeof(REAL));
    return padded;
}

/* The largest magnitude, or NaN. As integers, magnitudes keep their order, and NaN comes last. */
INLINE REAL NAME(largest)(const REAL *x) {
    BITS most = 0;
    for (int k = 0; k < BLOCK; k++) {
        const REAL magnitude = ABS(x[k]);
        BITS bits;
        memcpy(&bits, &magnitude, sizeof bits);
        most = bits > most ? bits : most;
    }
    REAL largest;
    memcpy(&largest, &most, sizeof largest);
    return largest;
}

CLONES static void NAME(propose)(void *context, const Part *part) {
    const Propose job = *(const Propose *)context;
    for (int64_t block = part->begin; block < part->end; block++) {
        REAL padded[BLOCK] ALIGNED;
        const REAL *x = NAME(entries)(job.x, job.n, block, padded);
        prefetch(x, BLOCK * sizeof(REAL));
        const REAL largest = NAME(largest)(x);
        job.unit[block] = largest < LARGEST ? unit_for((float)largest, job.reach[block], FINEST) : INVALID;
    }
}

INLINE void NAME(block_integers)(const Grid *grid, int64_t block, int32_t *restrict a) {
    if (grid->unit[block] >= INVALID) {
        memset(a, 0, BLOCK * sizeof *a);
        return;
    }
    REAL padded[BLOCK] ALIGNED;
    const REAL *x = NAME(entries)(grid->x, grid->n, block, padded);
    const REAL inverse = 1 / (REAL)to_float(grid->unit[block]);
    const float *dither = grid->dither;
    REAL positions[BLOCK] ALIGNED; /* GCC does not vectorize the two loops as one */
    for (int k = 0; k < BLOCK; k++) {
        const REAL position = x[k] * inverse + (REAL)dither[k];
        const REAL limited = ABS(position) < MOST ? position : COPYSIGN(MOST, position);
        positions[k] = ABS(x[k]) < LARGEST ? limited : 0;
    }
    for (int k = 0; k < BLOCK; k++) { /* floor, for which SSE2 has no instruction */
        const int32_t truncated = (int32_t)positions[k];
        a[k] = truncated - ((REAL)truncated > positions[k]);
    }
}

CLONES static void NAME(encode)(void *context, const Part *part) {
    const Encode job = *(const Encode *)context;
    for (int64_t block = part->begin; block < part->end; block++) {
        int32_t a[BLOCK] ALIGNED;
        prefetch((const REAL *)job.grid.x + block * BLOCK, BLOCK * sizeof(REAL));
        NAME(block_integers)(&job.grid, block, a);
        uint8_t *codes = job.codes + block * CODES;
        for (int k = 0; k < CODES; k++) codes[k] = (uint8_t)((a[k] & 15) | (a[CODES + k] & 15) << 4);
        job.sums[block] = checksum(a);
    }
}

CLONES static void NAME(integers)(void *context, const Part *part) {
    const Integers job = *(const Integers *)context;
    for (int64_t row = part->begin; row < part->end; row++) NAME(block_integers)(&job.grid, job.chosen[row], job.out + row * BLOCK);
}

/* `mixes`, `has_dual` and `has_moment` are constants at each call, so that every case gets a loop without branches. */
INLINE void NAME(apply_block)(const Apply *job, int64_t block, int size, int mixes, int has_dual, int has_moment) {
    int32_t from_codes[BLOCK] ALIGNED;
    const int32_t *steps = from_codes;
    if (job->rows && job->rows[block] >= 0) steps = job->repaired + (int64_t)job->rows[block] * BLOCK;
    else steps_of(job->codes + block * CODES, job->other_codes + block * CODES, from_codes);
    const int valid = job->unit[block] < INVALID;
    const REAL spacing = valid ? to_float(job->unit[block]) : 0, gain = job->gain[block];
    const REAL weight = (REAL)job->weight, carry = (REAL)job->carry;
    if (mixes && valid) {
        const float largest = (float)((REAL)longest(steps) * spacing);
        job->reach[block] = maximum(largest, maximum(job->reach[block] * FORGET, SMALLEST));
    }
    REAL *x = job->x, *dual = job->dual, *moment = job->moment;
    const int64_t start = block * BLOCK;
#pragma GCC ivdep
    for (int k = 0; k < size; k++) {
        const REAL difference = (REAL)steps[k] * spacing, change = difference * gain;
        if (mixes) x[start + k] -= weight * difference;
        if (has_dual) dual[start + k] += change;
        if (has_moment) moment[start + k] += carry * change;
    }
}

INLINE void NAME(apply_blocks)(const Apply *job, const Part *part, int mixes, int has_dual, int has_moment) {
    for (int64_t block = part->begin; block < part->end; block++)
        NAME(apply_block)(job, block, block_size(job->n, block), mixes, has_dual, has_moment);
}

CLONES static void NAME(apply)(void *context, const Part *part) {
    const Apply job = *(const Apply *)context;
    const int mixes = job.x && job.reach;
    if (mixes && job.dual && job.moment) NAME(apply_blocks)(&job, part, 1, 1, 1);
    else if (mixes && job.dual) NAME(apply_blocks)(&job, part, 1, 1, 0);
    else if (mixes) NAME(apply_blocks)(&job, part, 1, 0, 0);
    else if (job.dual && job.moment) NAME(apply_blocks)(&job, part, 0, 1, 1);
    else if (job.dual) NAME(apply_blocks)(&job, part, 0, 1, 0);
}

#endif
