/* Fused kernels for the passes of the primal-dual method. primal_dual.py defines them and describes their arguments;
 * inner_dual.py defines `inner_step` and `inner_pull`, and entry_gains.py `inner_gains`. `fold` makes the sketch of
 * torch/loop/optimizer/sketch.py: it adds entry k, with its sign, to entry (start + k) mod length of a row of zeros, and then
 * multiplies these by the weight and by the signs from `first_sign` on.
 *
 * The elementwise operations are those of the NumPy code, in its order; only the sums over a block are ordered differently.
 * Compile with -ffp-contract=off. Results depend neither on the vector width nor on the number of threads.
 * Arguments are contiguous buffers of a checked type and shape; a wrong one raises ValueError. The GIL is released.
 *
 * The file includes itself twice, with REAL = float and double.
 */
#ifndef REAL

#pragma GCC optimize("no-trapping-math")
#include "buffers.h"
#include "threads.h"

enum { BLOCK = 256, STRIP = 64 }; /* entries */
enum { PER_WORD = 8, WORDS = BLOCK / PER_WORD, NEUTRAL = 11, LARGEST_CODE = 15, WHOLE_BLOCK = -1 }; /* see entry_gains.py */
static const double LOWEST_LIMIT = 0x1.6a09e667f3bcdp-11, RELAY = 0.9, WITHDRAWN = -0x1p-120;
enum { LONGEST_SKETCH = 1024 };
enum { AHEAD = 1024 };            /* bytes */
enum { SHORT = 1 << 16, PER_THREAD = 1 << 20 }; /* entries of all arrays: too few to release the GIL; enough to start a thread */

/* The moments of a parameter without a gradient decay to subnormal numbers, on which many x86 processors are far slower.
 * The kernels treat them as zero there, and restore the thread's floating-point mode afterwards. */
#ifdef __x86_64__
#include <xmmintrin.h>
INLINE unsigned flush_subnormals(void) {
    const unsigned mode = _mm_getcsr();
    _mm_setcsr(mode | 0x8040); /* flush-to-zero, denormals-are-zero */
    return mode;
}
INLINE void restore_mode(unsigned mode) { _mm_setcsr(mode); }
#else
INLINE unsigned flush_subnormals(void) { return 0; }
INLINE void restore_mode(unsigned mode) { (void)mode; }
#endif

typedef struct {
    void *g, *moment, *raw;
    const void *x, *dual;
    double beta1, beta2, unbias, shrink, sign, decay;
} Correct;

typedef struct {
    const void *second, *raw;
    float *out;
    const int32_t *sizes;
    double a, b;
} Gain;

typedef struct {
    double end, scale, decay;
} Run;

typedef struct {
    const void *g, *dual, *penalty;
    void *x, *m, *v, *raw, *roots;
    const Run *runs;
    int64_t count, d, blocks;
    double eta, beta1, beta2, unbias1, unbias2, epsilon, shrink;
} InnerStep;

typedef struct {
    const void *known, *gains, *weights, *masses;
    const int64_t *ptr, *head;
    void *dual, *b, *x;
    double mu;
    int admm;
    const uint32_t *exponents;
    int64_t begin, d, blocks;
} InnerPull;

typedef struct {
    const void *known_gains, *weights, *v, *roots;
    const int64_t *ptr, *head;
    void *gains;
    uint32_t *words;
    int64_t first, count, word, d, blocks;
    double unbias;
} InnerGains;

/* `entry_gains.edge_factors` for a strip, from the words of two agents. A power of two is made from its bits. */
INLINE void edge_factors(const uint32_t *own, const uint32_t *other, float *factors) {
    typedef uint32_t Codes __attribute__((vector_size(4 * PER_WORD)));
    const Codes shifts = {0, 4, 8, 12, 16, 20, 24, 28};
    for (int word = 0; word < STRIP / PER_WORD; word++) {
        const uint32_t a = own[word], b = other[word];
        const uint32_t means = (a | b) - ((a ^ b) >> 1 & 0x77777777); /* of all eight codes, rounded up */
        const Codes bits = ((means >> shifts & (uint32_t)LARGEST_CODE) + (127 - NEUTRAL)) << 23;
        memcpy(factors + PER_WORD * word, &bits, sizeof bits);
    }
}

/* The run that has entry e. */
INLINE const Run *run_of(const Run *runs, int64_t count, int64_t e) {
    int64_t low = 0, high = count - 1;
    while (low < high) {
        const int64_t middle = (low + high) / 2;
        if (runs[middle].end > e) high = middle;
        else low = middle + 1;
    }
    return runs + low;
}

/* As np.minimum: NaN if either is NaN. */
#define MINIMUM(a, b) ((a) < (b) || (a) != (a) ? (a) : (b))
#define MAXIMUM(a, b) ((a) > (b) ? (a) : (b)) /* for gains, which are finite */

INLINE int block_size(const Part *part, int64_t start) { return part->end - start < BLOCK ? (int)(part->end - start) : BLOCK; }

/* Request the bytes that lie AHEAD bytes further on. The hint may point past the end of an array. */
INLINE void prefetch(const void *from, int bytes) {
    for (int i = 0; i < bytes; i += 64) __builtin_prefetch((const char *)from + AHEAD + i);
}

#define SQRT BY_PRECISION(sqrtf, sqrt)
#define SOURCE "training.c"
#include "precisions.h"

/* --- Python --------------------------------------------------------------------------------------------------------- */

typedef struct {
    Work *body;
    void *context;
} Pass;

static void run_part(void *context, const Part *part) {
    const Pass *pass = context;
    const unsigned mode = flush_subnormals();
    pass->body(pass->context, part);
    restore_mode(mode);
}

/* Run a pass over `arrays` arrays with rows of n entries, in parts that begin at a block. */
static void run(int64_t arrays, int64_t rows, int64_t n, Work *body, void *context) {
    Pass pass = {body, context};
    PyThreadState *state = arrays * rows * n > SHORT ? PyEval_SaveThread() : NULL;
    share_rows(threads_for(arrays * rows * n, PER_THREAD), rows, n, BLOCK, run_part, &pass);
    if (state) PyEval_RestoreThread(state);
}

FUNCTION(correct) {
    void *g, *moment, *raw;
    const void *x, *dual;
    double beta1, beta2, unbias, shrink, sign, decay;
    int64_t n = ANY, blocks = ANY;
    TAKE(OUT(g, &n), IN(x, &n), IN(dual, &n), MAYBE_OUT(moment, &n), OUT(raw, &blocks), IN(beta1), IN(beta2), IN(unbias), IN(shrink),
         IN(sign), IN(decay));
    NEED(blocks == ceil_div(n, BLOCK), "raw must have one entry per block");
    NEED(!moment || beta1 != 0, "moment must be None if beta1 is 0");
    Correct job = {g, moment, raw, x, dual, beta1, beta2, unbias, shrink, sign, decay};
    run(4, 1, n, OF_REAL(correct), &job);
    return done(call, none());
}

FUNCTION(gain) {
    const void *second, *raw;
    float *out;
    const int32_t *sizes;
    double a, b;
    int64_t n = ANY, blocks = ANY;
    TAKE(IN(second, &n), IN(raw, &blocks), ARGUMENT('f', WRITTEN, out, &blocks), ARGUMENT('i', OPTIONAL, sizes, &blocks), IN(a), IN(b));
    NEED(blocks == ceil_div(n, BLOCK), "raw and out must have one entry per block");
    Gain job = {second, raw, out, sizes, a, b};
    run(1, 1, n, OF_REAL(gain), &job);
    return done(call, none());
}

CLONES static void fold_rows(const float *restrict entries, const int8_t *restrict signs, float *restrict sums, int64_t n, int64_t length) {
    for (int64_t start = 0; start < n; start += length) {
        const int64_t size = n - start < length ? n - start : length;
        for (int64_t i = 0; i < size; i++) sums[i] += entries[start + i] * signs[start + i];
    }
}

FUNCTION(fold) {
    const float *entries;
    const int8_t *signs;
    float *terms;
    int64_t start, weight, first_sign, row, n = ANY, most = ANY, rows = ANY, length = ANY;
    TAKE(ARGUMENT('f', 0, entries, &n), ARGUMENT('b', 0, signs, &most), IN(start), IN(weight), IN(first_sign),
         ARGUMENT('f', WRITTEN, terms, &rows, &length), IN(row));
    NEED(0 < length && length <= LONGEST_SKETCH && 0 <= row && row < rows, "give a row of terms with 1 to 1,024 entries");
    NEED(n <= most && 0 <= first_sign && first_sign <= most - length && start >= 0, "a sign or the start is out of range");
    const int64_t filled = n < length ? n : length;
    float sums[LONGEST_SKETCH];
    memset(sums, 0, sizeof(float) * (size_t)filled);
    PyThreadState *state = n > SHORT ? PyEval_SaveThread() : NULL;
    fold_rows(entries, signs, sums, n, length);
    if (state) PyEval_RestoreThread(state);
    for (int64_t i = 0, at = start % length; i < filled; i++, at = at + 1 < length ? at + 1 : 0)
        terms[row * length + at] = sums[i] * (float)(weight * signs[first_sign + at]);
    return done(call, none());
}

FUNCTION(inner_step) {
    const void *g, *dual, *penalty;
    void *x, *m, *v, *raw, *roots;
    const Run *runs;
    double eta, beta1, beta2, unbias1, unbias2, epsilon, shrink;
    int64_t rows = ANY, d = ANY, blocks = ANY, count = ANY, three = 3;
    TAKE(IN(g, &rows, &d), IN(dual, &rows, &d), MAYBE(penalty, &rows, &d), OUT(x, &rows, &d), OUT(m, &rows, &d),
         MAYBE_OUT(v, &rows, &d), MAYBE_OUT(raw, &rows, &blocks), MAYBE_OUT(roots, &rows, &blocks),
         ARGUMENT('d', 0, runs, &count, &three), IN(eta), IN(beta1), IN(beta2), IN(unbias1), IN(unbias2), IN(epsilon), IN(shrink));
    NEED(v ? raw && blocks == ceil_div(d, BLOCK) : !raw && !roots, "raw must have one column per block, or be None with v");
    NEED(count && runs[count - 1].end == rows * d, "the last run must end with the entries");
    InnerStep job = {g, dual, penalty, x, m, v, raw, roots, runs, count, d, blocks, eta, beta1, beta2, unbias1, unbias2, epsilon, shrink};
    run(6, rows, d, OF_REAL(inner_step), &job);
    return done(call, none());
}

/* Whether the arcs of n agents lead to known rows. If not, this sets an error. */
static int arcs_fit(const int64_t *ptr, int64_t n, const int64_t *head, int64_t arcs, int64_t rows) {
    for (int64_t i = 0; i < n; i++)
        if (!require(0 <= ptr[i] && ptr[i] <= ptr[i + 1] && ptr[i + 1] <= arcs, "ptr must ascend within head")) return 0;
    for (int64_t a = 0; a < arcs; a++)
        if (!require(0 <= head[a] && head[a] < rows, "head must name rows of known")) return 0;
    return 1;
}

FUNCTION(inner_gains) {
    const void *known_gains, *weights, *v, *roots;
    const int64_t *ptr, *head;
    void *gains;
    uint32_t *words;
    double unbias;
    int64_t first, word, rows = ANY, n = ANY, d = ANY, blocks = ANY, arcs = ANY, count = ANY;
    TAKE(IN(known_gains, &rows, &blocks), ENDS(ptr, &n), IN(head, &arcs), IN(weights, &arcs), IN(v, &n, &d), IN(roots, &n, &blocks),
         OUT(gains, &n, &count), ARGUMENT('I', WRITTEN, words, &n, &count), IN(first), IN(word), IN(unbias));
    NEED(blocks == ceil_div(d, BLOCK) && 0 <= first && first <= blocks - count, "gains must cover blocks of v");
    NEED(WHOLE_BLOCK <= word && word < WORDS, "word must be one of a block");
    if (!arcs_fit(ptr, n, head, arcs, rows)) return done(call, NULL);
    InnerGains job = {known_gains, weights, v, roots, ptr, head, gains, words, first, count, word, d, blocks, unbias};
    run(PER_WORD, n, count, OF_REAL(inner_gains), &job);
    return done(call, none());
}

FUNCTION(inner_pull) {
    const uint32_t *exponents;
    const void *known, *gains, *weights, *masses;
    const int64_t *ptr, *head;
    void *dual, *b, *x;
    double mu;
    int admm;
    int64_t begin, end, rows = ANY, n = ANY, d = ANY, blocks = ANY, words = ANY, arcs = ANY, one = 1;
    TAKE(IN(known, &rows, &d), IN(gains, &rows, &blocks), ENDS(ptr, &n), IN(head, &arcs), IN(weights, &arcs), MAYBE(masses, &n, &one),
         OUT(dual, &n, &d), OUT(b, &n, &d), OUT(x, &n, &d), IN(mu), IN(admm), ARGUMENT('I', OPTIONAL, exponents, &rows, &words),
         IN(begin), IN(end));
    NEED(n <= rows && blocks == ceil_div(d, BLOCK), "known must have the rows of x, and gains one column per block");
    NEED(!exponents || words == blocks * WORDS, "exponents must have the words of all blocks");
    NEED(0 <= begin && begin % BLOCK == 0 && begin <= end && end <= d, "the columns must begin with a block, and end within a row");
    if (!arcs_fit(ptr, n, head, arcs, rows)) return done(call, NULL);
    InnerPull job = {known, gains, weights, masses, ptr, head, dual, b, x, mu, admm, exponents, begin, d, blocks};
    run(6, n, end - begin, OF_REAL(inner_pull), &job);
    return done(call, none());
}

#include "ranges.h"

static PyMethodDef methods[] = {METHOD(use_threads), METHOD(correct), METHOD(gain), METHOD(fold),
                                METHOD(read_ranges), METHOD(write_ranges), METHOD(add_ranges),
                                METHOD(inner_step), METHOD(inner_gains), METHOD(inner_pull), {NULL, NULL, 0, NULL}};

MODULE("decentral.kernels._training", "Fused kernels for decentral.kernels.primal_dual.");

PyMODINIT_FUNC PyInit__training(void) { return PyModule_Create(&module); }

#else /* --- for REAL = float and double ---------------------------------------------------------------------------- */

#include "ranges.h"

/* The mean of v[0..size − 1], summed by pairs so that the compiler can vectorize it. Overwrites all BLOCK entries of v. */
INLINE REAL NAME(block_mean)(REAL *v, int size) {
    for (int i = size; i < BLOCK; i++) v[i] = 0;
#pragma GCC unroll 8
    for (int half = BLOCK / 2; half; half /= 2)
        for (int i = 0; i < half; i++) v[i] += v[i + half];
    return v[0] / (REAL)size;
}

/* `decays` and `has_moment` are constants at each call, so that every case gets a loop without branches. */
INLINE void NAME(correct_blocks)(const Correct *job, const Part *part, int decays, int has_moment) {
    REAL *restrict g = job->g, *restrict moment = job->moment, *restrict raw = job->raw;
    const REAL *restrict x = job->x, *restrict dual = job->dual;
    const REAL beta1 = (REAL)job->beta1, rest1 = (REAL)(1 - job->beta1), beta2 = (REAL)job->beta2, rest2 = (REAL)(1 - job->beta2);
    const REAL unbias = (REAL)job->unbias, shrink = (REAL)job->shrink, sign = (REAL)job->sign, decay = (REAL)job->decay;
    const REAL shift = has_moment ? (REAL)((1 - job->beta1) / job->beta1) : 0;
    for (int64_t start = part->begin; start < part->end; start += BLOCK) {
        const int size = block_size(part, start);
        REAL squares[BLOCK] __attribute__((aligned(64)));
        prefetch(g + start, BLOCK * sizeof(REAL));
        prefetch(dual + start, BLOCK * sizeof(REAL));
        if (has_moment) prefetch(moment + start, BLOCK * sizeof(REAL));
#pragma GCC ivdep
        for (int64_t i = 0; i < size; i++) {
            const int64_t e = start + i;
            const REAL gradient = decays ? sign * g[e] + decay * x[e] : sign * g[e], own = gradient + dual[e];
            REAL h = own;
            squares[i] = gradient * gradient;
            if (has_moment) {
                const REAL m = (beta1 * moment[e] + rest1 * own) / unbias;
                h = m + shrink * (own - m);
                moment[e] += (own - h) * shift;
            }
            g[e] = sign * (decays ? h - decay * x[e] : h);
        }
        raw[start / BLOCK] = beta2 * raw[start / BLOCK] + rest2 * NAME(block_mean)(squares, size);
    }
}

CLONES static void NAME(correct)(void *context, const Part *part) {
    const Correct *job = context;
    if (job->decay != 0 && job->moment) NAME(correct_blocks)(job, part, 1, 1);
    else if (job->decay != 0) NAME(correct_blocks)(job, part, 1, 0);
    else if (job->moment) NAME(correct_blocks)(job, part, 0, 1);
    else NAME(correct_blocks)(job, part, 0, 0);
}

CLONES static void NAME(gain)(void *context, const Part *part) {
    const Gain *job = context;
    const REAL *second = job->second, *raw = job->raw;
    for (int64_t start = part->begin; start < part->end; start += BLOCK) {
        int size = block_size(part, start);
        if (job->sizes && 0 < job->sizes[start / BLOCK] && job->sizes[start / BLOCK] < size) size = job->sizes[start / BLOCK];
        REAL roots[BLOCK] __attribute__((aligned(64)));
        for (int64_t i = 0; i < size; i++) roots[i] = SQRT(second[start + i]);
        const REAL mean = (REAL)job->a * NAME(block_mean)(roots, size), limit = (REAL)job->b * SQRT(raw[start / BLOCK]);
        job->out[start / BLOCK] = (float)MINIMUM(mean, limit);
    }
}

/* The entries begin..end − 1 of one run and one block. `squares` and `roots` get those of g and of v̂, from index 0 on.
 * `has_penalty` is a constant at each call. */
INLINE void NAME(step_entries)(const InnerStep *job, const Run *run, int64_t begin, int64_t end, REAL *restrict squares,
                               REAL *restrict roots, int has_penalty) {
    const REAL *restrict g = job->g, *restrict dual = job->dual, *restrict penalty = job->penalty;
    REAL *restrict x = job->x, *restrict m = job->m, *restrict v = job->v;
    const double rate = job->eta * run->scale;
    const REAL rest1 = (REAL)(1 - job->beta1), rest2 = (REAL)(1 - job->beta2);
    if (!v) {
        const REAL decay = (REAL)run->decay, eta = (REAL)(rate / (1 - job->beta1));
#pragma GCC ivdep
        for (int64_t e = begin; e < end; e++) {
            m[e] += rest1 * (g[e] + decay * x[e] - m[e]);
            x[e] -= eta * (m[e] + (has_penalty ? dual[e] + penalty[e] : dual[e]));
        }
        return;
    }
    const REAL eta = (REAL)rate, kept = (REAL)(1 - rate * run->decay), epsilon = (REAL)job->epsilon;
    const REAL unbias1 = (REAL)job->unbias1, unbias2 = (REAL)job->unbias2, shrink = (REAL)job->shrink;
#pragma GCC ivdep
    for (int64_t e = begin; e < end; e++) {
        const REAL correction = has_penalty ? dual[e] + penalty[e] : dual[e];
        m[e] += rest1 * (g[e] - m[e]);
        const REAL unbiased = m[e] * unbias1;
        const REAL h = unbiased + (g[e] - unbiased) * shrink + correction;
        v[e] += rest2 * (h * h - v[e]);
        const REAL root = SQRT(v[e] * unbias2);
        x[e] = x[e] * kept - eta * (unbiased + correction) / (root + epsilon);
        squares[e - begin] = g[e] * g[e];
        roots[e - begin] = root;
    }
}

CLONES static void NAME(inner_step)(void *context, const Part *part) {
    const InnerStep job = *(const InnerStep *)context;
    REAL *raw = job.raw, *means = job.roots;
    REAL squares[BLOCK] __attribute__((aligned(64))), roots[BLOCK] __attribute__((aligned(64)));
    for (int64_t row = part->first; row < part->last; row++) {
        const Run *run = run_of(job.runs, job.count, row * job.d + part->begin);
        for (int64_t start = part->begin; start < part->end; start += BLOCK) {
            const int size = block_size(part, start);
            const int64_t first = row * job.d + start, last = first + size, block = row * job.blocks + start / BLOCK;
            for (int64_t begin = first, end; begin < last; begin = end) {
                while (run->end <= begin) run++;
                end = run->end < last ? (int64_t)run->end : last;
                if (job.penalty) NAME(step_entries)(&job, run, begin, end, squares + (begin - first), roots + (begin - first), 1);
                else NAME(step_entries)(&job, run, begin, end, squares + (begin - first), roots + (begin - first), 0);
            }
            if (raw) raw[block] += (REAL)(1 - job.beta2) * (NAME(block_mean)(squares, size) - raw[block]);
            if (means) means[block] = NAME(block_mean)(roots, size);
        }
    }
}

/* The codes of the eight entries of a row from `start` on. */
INLINE void NAME(codes_of_word)(const InnerGains *job, int64_t row, int64_t start, uint32_t *restrict codes) {
    const REAL *v = (const REAL *)job->v + row * job->d, *means = job->roots;
    REAL roots[PER_WORD] = {0};
    if (start + PER_WORD <= job->d) memcpy(roots, v + start, sizeof roots);
    else if (start < job->d) memcpy(roots, v + start, (size_t)(job->d - start) * sizeof(REAL));
    __builtin_prefetch(v + start + 16 * BLOCK);
    const REAL lowest = means[row * job->blocks + start / BLOCK] * (REAL)LOWEST_LIMIT;
#pragma GCC unroll 1
    for (int i = 0; i < PER_WORD; i++) {
        const REAL root = SQRT(roots[i] * (REAL)job->unbias);
        uint32_t code = 0;
        for (int c = 0; c < LARGEST_CODE; c++) code += root > lowest * (REAL)(1 << c);
        codes[i] = root == 0 ? NEUTRAL : code;
    }
}

/* The word that a block sends. */
INLINE uint32_t NAME(word_of_block)(const InnerGains *job, int64_t row, int64_t block) {
    uint32_t codes[PER_WORD], word = 0, total = 0, size = 0;
    if (job->word != WHOLE_BLOCK) {
        NAME(codes_of_word)(job, row, block * BLOCK + job->word * PER_WORD, codes);
        for (int i = 0; i < PER_WORD; i++) word |= codes[i] << 4 * i;
        return word;
    }
    for (int64_t start = block * BLOCK; start < (block + 1) * BLOCK; start += PER_WORD) {
        NAME(codes_of_word)(job, row, start, codes);
        for (int i = 0; i < PER_WORD && start + i < job->d; i++, size++) total += codes[i];
    }
    return (total + size / 2) / size * 0x11111111;
}

CLONES static void NAME(inner_gains)(void *context, const Part *part) {
    const InnerGains job = *(const InnerGains *)context;
    const REAL *known = job.known_gains, *weights = job.weights;
    REAL *gains = job.gains;
    for (int64_t row = part->first; row < part->last; row++)
        for (int64_t column = part->begin; column < part->end; column++) {
            const int64_t block = job.first + column, at = row * job.count + column;
            for (int64_t arc = job.ptr[row]; arc < job.ptr[row + 1]; arc++) {
                const REAL relayed = (REAL)RELAY * weights[arc] * (REAL)fabs(known[job.head[arc] * job.blocks + block]);
                if (fabs(gains[at]) < relayed && gains[at] != (REAL)WITHDRAWN) gains[at] = -relayed;
            }
            job.words[at] = NAME(word_of_block)(&job, row, block);
        }
}

/* Up to STRIP entries of one block of one agent. Short strips advance through all rows together, which keeps more loads in flight. */
INLINE void NAME(inner_strip)(const InnerPull *job, int64_t row, int64_t start, int size) {
    const REAL *known = (const REAL *)job->known + start, *gains = (const REAL *)job->gains + start / BLOCK, *weights = job->weights;
    const REAL *own = known + row * job->d, *masses = job->masses;
    const REAL mu = (REAL)job->mu;
    REAL change[STRIP] __attribute__((aligned(64))), apart[STRIP] __attribute__((aligned(64)));
    for (int i = 0; i < size; i++) change[i] = apart[i] = 0;
    for (int64_t arc = job->ptr[row]; arc < job->ptr[row + 1]; arc++) {
        const REAL *other = known + job->head[arc] * job->d;
        prefetch(other, STRIP * sizeof(REAL));
        const REAL weight = weights[arc], own_gain = gains[row * job->blocks], other_gain = gains[job->head[arc] * job->blocks];
        REAL edge = MINIMUM(own_gain, other_gain);
        if (job->exponents) {
            const REAL larger = MAXIMUM((REAL)fabs(own_gain), (REAL)fabs(other_gain));
            const REAL relayed = (REAL)RELAY * weight * (masses ? masses[row] : 1) * larger;
            edge = MAXIMUM(edge, relayed);
            if (own_gain == (REAL)WITHDRAWN || other_gain == (REAL)WITHDRAWN) edge = 0;
        }
        const REAL mixed = job->admm && mu != 0 ? mu : (REAL)(!job->admm || edge == 0);
        float factors[STRIP] __attribute__((aligned(64)));
        if (job->exponents) {
            const uint32_t *words = job->exponents + start / PER_WORD;
            edge_factors(words + row * job->blocks * WORDS, words + job->head[arc] * job->blocks * WORDS, factors);
        }
        for (int i = 0; i < size; i++) {
            const REAL difference = (own[i] - other[i]) * weight;
            change[i] += (job->exponents ? edge * factors[i] : edge) * difference;
            apart[i] += mixed * difference;
        }
    }
    const int64_t first = row * job->d + start;
    REAL *dual = (REAL *)job->dual + first, *b = (REAL *)job->b + first, *x = (REAL *)job->x + first;
    if (masses)
        for (int i = 0; i < size; i++) change[i] *= masses[row];
    for (int i = 0; i < size; i++) dual[i] += change[i];
    if (job->admm)
        for (int i = 0; i < size; i++) b[i] = change[i];
    else
        for (int i = 0; i < size; i++) b[i] = apart[i] += mu * b[i];
    for (int i = 0; i < size; i++) x[i] -= apart[i];
}

CLONES static void NAME(inner_pull)(void *context, const Part *part) {
    const InnerPull job = *(const InnerPull *)context;
    for (int64_t row = part->first; row < part->last; row++) {
        const int64_t end = job.begin + part->end;
        int64_t start = job.begin + part->begin;
        for (; start + STRIP <= end; start += STRIP) NAME(inner_strip)(&job, row, start, STRIP);
        if (start < end) NAME(inner_strip)(&job, row, start, (int)(end - start));
    }
}

#endif
