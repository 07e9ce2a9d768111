/* The passes of the common model with `eden`: equations (10) to (14) of algorithms/lt_admm_cc_adamw.py.
 *
 * algorithms/common_model.py has the NumPy code, whose values these give on any number of threads. A part is cut into ranges
 * of whole blocks, each with its own payload. A block goes through a whole pass while it is in the cache.
 * eden.c includes this file, which includes itself once for each precision.
 */
#ifndef REAL

enum { WORDS = BLOCK / WIDTH, NEUTRAL = 11 }; /* as in entry_gains.py */

typedef struct {
    Layout layout; /* of a range */
    int64_t size;  /* entries of the part */
    const uint32_t *seeds;
    const void *x, *common;
    uint8_t *payloads;
    int failed;
} Send;

typedef struct {
    Layout layout;
    int64_t agents, seed;
    const uint8_t *payloads;
    const void *gains;
    const uint32_t *exponents;
    void *residual;
    uint8_t *reply;
    double share; /* of a decoded message that is used */
    int failed;
} Average;

typedef struct {
    Layout layout;
    int64_t size;
    const uint8_t *received, *sent;
    const void *gains, *mask;
    const uint32_t *exponents;
    void *x, *common, *momentum, *dual;
    double share, outer_momentum;
    int failed;
} Pull;

/* The entries of the block that begins at `start`. The last range is padded. */
INLINE int64_t entries_from(int64_t start, int64_t size) {
    if (start >= size) return 0;
    return size - start < BLOCK ? size - start : BLOCK;
}

/* Set each entry's factor on the gain of its block. It is 1 without exponents. */
INLINE void entry_factors(const uint32_t *exponents, int64_t block, Floats *factors) {
    for (int i = 0; i < WORDS; i++) {
        const uint32_t word = exponents ? exponents[WORDS * block + i] : 0x11111111u * NEUTRAL;
        const Words codes = word >> 4 * LANE & 15;
        factors[i] = (Floats)((codes + (127 - NEUTRAL)) << 23);
    }
}

#define SOURCE "common_model.h"
#include "precisions.h"

static const char WRONG_RANGES[] = "give ranges of whole blocks, with the payloads, gains and exponents of their size";

static int lay_out_ranges(Layout *layout, int64_t width, int64_t bits, int64_t row_bytes, char real) {
    return width % BLOCK == 0 && lay_out(layout, width, bits, row_bytes, real);
}

/* Encode x − common. Return whether all entries may be sent. */
FUNCTION(common_send) {
    Send job = {.size = ANY};
    int64_t width, bits, ranges = ANY, row_bytes = ANY;
    TAKE(ARGUMENT('I', 0, job.seeds, &ranges), IN(job.x, &job.size), IN(job.common, &job.size),
         OUT(job.payloads, &ranges, &row_bytes), IN(width, NULL), IN(bits, NULL));
    NEED(lay_out_ranges(&job.layout, width, bits, row_bytes, call->real), WRONG_RANGES);
    NEED(ranges == ceil_div(job.size, width), WRONG_RANGES);
    run_blocks(&job.layout, ranges, OF_REAL(send_part), &job);
    return done(call, PyBool_FromLong(!job.failed));
}

/* Encode the mean of all agents' payloads for one range, and update its residual. Return whether all scales are valid. */
FUNCTION(common_average) {
    Average job = {.agents = ANY};
    int64_t bits, width = ANY, row_bytes = ANY, blocks = ANY, words = ANY;
    TAKE(IN(job.payloads, &job.agents, &row_bytes), IN(job.gains, &blocks), ARGUMENT('I', OPTIONAL, job.exponents, &words),
         OUT(job.residual, &width), OUT(job.reply, &row_bytes), IN(job.seed, NULL), IN(bits, NULL), IN(job.share, NULL));
    NEED(lay_out_ranges(&job.layout, width, bits, row_bytes, call->real), WRONG_RANGES);
    NEED(blocks == job.layout.blocks && (!job.exponents || words == WORDS * blocks), WRONG_RANGES);
    const uint32_t seed = (uint32_t)job.seed;
    memcpy(job.reply, &seed, 4);
    PyThreadState *state = PyEval_SaveThread();
    share(threads_for(job.agents * width, PER_THREAD), 1, 1, blocks, PART / BLOCK / 4, OF_REAL(average_range), &job);
    PyEval_RestoreThread(state);
    return done(call, PyBool_FromLong(!job.failed));
}

/* Apply the mean to one agent. Return whether all scales are valid. */
FUNCTION(common_pull) {
    Pull job = {.size = ANY};
    int64_t width, bits, ranges = ANY, row_bytes = ANY, blocks = ANY, words = ANY;
    TAKE(IN(job.received, &ranges, &row_bytes), IN(job.sent, &ranges, &row_bytes), IN(job.gains, &blocks),
         ARGUMENT('I', OPTIONAL, job.exponents, &words), MAYBE(job.mask, &job.size), MAYBE_OUT(job.x, &job.size),
         OUT(job.common, &job.size), MAYBE_OUT(job.momentum, &job.size), OUT(job.dual, &job.size), IN(width, NULL),
         IN(bits, NULL), IN(job.share, NULL), IN(job.outer_momentum, NULL));
    NEED(lay_out_ranges(&job.layout, width, bits, row_bytes, call->real), WRONG_RANGES);
    NEED(ranges == ceil_div(job.size, width) && blocks == ceil_div(job.size, BLOCK), WRONG_RANGES);
    NEED(!job.exponents || words == WORDS * blocks, WRONG_RANGES);
    run_blocks(&job.layout, ranges, OF_REAL(pull_part), &job);
    return done(call, PyBool_FromLong(!job.failed));
}

#else

/* Set q to this share of a decoded block, and return whether its scale is valid. */
INLINE int NAME(decode_block)(const Layout *layout, const uint8_t *payload, int64_t block, REAL share, REAL *restrict q) {
    Floats y[BLOCK / WIDTH];
    uint32_t seed;
    memcpy(&seed, payload, 4);
    const int valid = read_block(layout, payload, block, y, BLOCK);
    rotate_back(y, BLOCK, seed, block);
    for (int e = 0; e < BLOCK; e++) q[e] = (REAL)restored(((float *)y)[e]) * share;
    return valid;
}

CLONES static void NAME(send_part)(void *context, const Part *part) { /* (10) */
    Send *job = context;
    const Layout *layout = &job->layout;
    const Encode source = {.layout = *layout, .v = job->x, .minus = job->common};
    Floats y[BLOCK / WIDTH];
    int valid = 1;
    for (int64_t range = part->first; range < part->last; range++) {
        uint8_t *payload = job->payloads + range * layout->row_bytes;
        if (part->begin == 0) memcpy(payload, job->seeds + range, 4);
        for (int64_t block = part->begin; block < part->end; block++) {
            const int64_t start = range * layout->d + block * BLOCK, count = entries_from(start, job->size);
            if (count < BLOCK) memset(y, 0, sizeof y);
            valid &= load(&source, start, (int)count, (float *)y);
            rotate(y, BLOCK, job->seeds[range], block);
            write_block(layout, payload, block, y, BLOCK);
        }
    }
    if (!valid) __atomic_store_n(&job->failed, 1, __ATOMIC_RELAXED);
}

INLINE REAL NAME(clipped)(REAL value, REAL limit) {
    value = value < -limit ? -limit : value;
    return value > limit ? limit : value;
}

CLONES static void NAME(average_range)(void *context, const Part *part) { /* (12) */
    Average *job = context;
    const Layout *layout = &job->layout;
    const REAL share = (REAL)job->share, agents = (REAL)job->agents;
    Floats y[BLOCK / WIDTH], factors[WORDS];
    REAL q[BLOCK], gains[BLOCK], feedback[BLOCK];
    int valid = 1;
    for (int64_t block = part->begin; block < part->end; block++) {
        REAL *residual = (REAL *)job->residual + block * BLOCK;
        REAL exact[BLOCK] = {0}, squares[BLOCK] = {0};
        prefetch(layout, job->residual, block * BLOCK);
        for (int64_t agent = 0; agent < job->agents; agent++) {
            valid &= NAME(decode_block)(layout, job->payloads + agent * layout->row_bytes, block, share, q);
            for (int e = 0; e < BLOCK; e++) {
                exact[e] += q[e];
                squares[e] += q[e] * q[e];
            }
        }
        entry_factors(job->exponents, block, factors);
        /* The divisions have loops of their own. Behind a condition, a compiler would not vectorize them. */
        for (int e = 0; e < BLOCK; e++) {
            gains[e] = (REAL)((float *)factors)[e] * ((const REAL *)job->gains)[block];
            exact[e] /= agents;
            feedback[e] = NAME(clipped)(residual[e] / gains[e], BY_PRECISION(sqrtf, sqrt)(squares[e] / agents));
        }
        for (int e = 0; e < BLOCK; e++) feedback[e] = gains[e] > 0 ? feedback[e] : 0;
        for (int e = 0; e < BLOCK; e++) q[e] = NAME(clipped)(exact[e] + feedback[e], LARGEST_SCALE / 0x1p16f);
        for (int e = 0; e < BLOCK; e++) q[e] = q[e] == q[e] ? q[e] : 0; /* as `encodable` does */
        for (int e = 0; e < BLOCK; e++) ((float *)y)[e] = (float)q[e] / HEADROOM;
        rotate(y, BLOCK, (uint32_t)job->seed, block);
        write_block(layout, job->reply, block, y, BLOCK);
        NAME(decode_block)(layout, job->reply, block, share, q);
        for (int e = 0; e < BLOCK; e++) residual[e] += gains[e] * (exact[e] - q[e]);
    }
    if (!valid) __atomic_store_n(&job->failed, 1, __ATOMIC_RELAXED);
}

INLINE void NAME(move_models)(const Pull *job, int64_t start, int64_t count, const REAL *q, const REAL *apart) { /* (14) */
    REAL *restrict x = (REAL *)job->x + start, *restrict common = (REAL *)job->common + start;
    for (int64_t e = 0; e < count; e++) {
        x[e] -= apart[e];
        common[e] += q[e];
    }
    if (!job->momentum) return;
    REAL *restrict momentum = (REAL *)job->momentum + start;
    const REAL factor = (REAL)job->outer_momentum;
    for (int64_t e = 0; e < count; e++) {
        momentum[e] = factor * momentum[e] + q[e];
        x[e] += factor * momentum[e];
        common[e] += factor * momentum[e];
    }
}

CLONES static void NAME(pull_part)(void *context, const Part *part) {
    Pull *job = context;
    const Layout *layout = &job->layout;
    const REAL *mask = job->mask, *gains = job->gains, share = (REAL)job->share;
    REAL *dual = job->dual;
    Floats factors[WORDS];
    REAL q[BLOCK], apart[BLOCK];
    int valid = 1;
    for (int64_t range = part->first; range < part->last; range++) {
        for (int64_t block = part->begin; block < part->end; block++) {
            const int64_t start = range * layout->d + block * BLOCK, count = entries_from(start, job->size);
            if (!count) break;
            prefetch(layout, job->x, start);
            prefetch(layout, job->dual, start);
            valid &= NAME(decode_block)(layout, job->received + range * layout->row_bytes, block, share, q);
            prefetch(layout, job->common, start);
            prefetch(layout, job->momentum, start);
            valid &= NAME(decode_block)(layout, job->sent + range * layout->row_bytes, block, share, apart);
            for (int e = 0; e < BLOCK; e++) apart[e] -= q[e];
            for (int64_t e = 0; mask && e < count; e++) {
                q[e] *= mask[start + e];
                apart[e] *= mask[start + e];
            }
            if (job->x) NAME(move_models)(job, start, count, q, apart);
            entry_factors(job->exponents, start / BLOCK, factors);
            const REAL gain = gains[start / BLOCK];
            for (int64_t e = 0; e < count; e++) dual[start + e] += apart[e] * ((REAL)((float *)factors)[e] * gain); /* (13) */
        }
    }
    if (!valid) __atomic_store_n(&job->failed, 1, __ATOMIC_RELAXED);
}

#endif
