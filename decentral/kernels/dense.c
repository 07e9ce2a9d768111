/* The inner loops of decentral: random words, the quantizer, neighborhood sums, gradients of linear models.
 *
 * Every function has a NumPy twin that gives the same bits (gradients of linear models: the same to rounding), so
 * nothing here may contract, reassociate or approximate: compile with -ffp-contract=off and never with -ffast-math.
 * Arguments are contiguous buffers of a checked type and shape; a wrong one raises ValueError. The GIL is released.
 *
 * The file includes itself twice, with REAL = float and double, for the functions that exist for both.
 */
#ifndef REAL

/* Nobody reads the flags; floor becomes an instruction. Loops that begin anywhere cost the encoder up to 6 %. */
#pragma GCC optimize("no-trapping-math", "align-functions=64", "align-loops=32")
#include "buffers.h"
#include "exponential.h"
#include "philox.h"
#include "threads.h"

enum { WIDEST = 17, AT_ONCE = 8, BLOCK = 8, NEAR = 24 << 10 }; /* samples, vectors at once; NEAR: bytes of most of a first cache */
enum { MUCH = 3 << 16, FAIR = 1 << 19, SOME = 1 << 20 }; /* entries that take 0.15 ms or more: to encode; of samples; to decode or add */
enum { FEW = 1 << 14 }; /* entries for which other threads of Python wait */
enum { SQUARES, LOGISTIC };

CLONES static void fill_halves(const Philox *p, uint32_t id, uint16_t *out, int64_t count) {
    uint32_t w[4][LANES];
    uint16_t group[8 * LANES];
    for (int64_t e = 0; e < count; e += 8 * LANES) {
        uint16_t *to = count - e < 8 * LANES ? group : out + e;
        philox(p, id, (uint32_t)(e / 8), LANES, w);
        for (int j = 0; j < 4; j++) {
            for (int l = 0; l < LANES; l++) to[64 * j + l] = (uint16_t)w[j][l];
            for (int l = 0; l < LANES; l++) to[64 * j + 32 + l] = (uint16_t)(w[j][l] >> 16);
        }
        if (to == group) memcpy(out + e, group, sizeof(uint16_t) * (size_t)(count - e));
    }
}

/* --- The quantizer (its arithmetic and wire format: compressors/quantize.py) ------------------------------------- */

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

/* Is all of v finite? Copied to `out` on the way, or not. */
typedef struct {
    const void *v;
    void *out;
    int64_t n, d;
    int bad;
} Check;

typedef struct {
    const void *v, *minus;
    int64_t width;
    const Grid *g;
    double largest[LANES], sums[LANES];
} Norms;

/* Sums over a neighborhood, or combinations of rows. */
typedef struct {
    const void *x, *weights;
    const int64_t *ptr, *head;
    void *out;
    int64_t d, together; /* together: the rows, of which some columns are summed at a time; 0 where it goes row by row */
} Sum;

/* Received rows, where they lie, and what is made of them: see `mix`. */
typedef struct {
    const uint8_t **at;
    const Grid *g; /* NULL: plain numbers */
    int aligned;
    void *u;
    int64_t rows, own, d;
    double gain, eta;
    const int64_t *ptr, *head;
    const void *weights;
    void *out;
    int failed; /* BAD, FULL */
} Mix;

enum { BAD = 1, FULL = 2, ROOM = 1 << 18 }; /* ROOM: bytes of the columns of all rows at a time, of most of a second cache */
enum { FAR = 1 << 22 }; /* bytes between two rows after which the first is out of the caches, going row by row */

typedef struct {
    double a, b, c;
    const void *y, *w, *x, *each;
    const int64_t *at;
    void *out;
    int64_t d;
} Blend;

/* Samples X (S, d) of n agents, of all of them or of batches (n, B); what is not there is NULL. A sample has one coefficient, or one for
 * each class: x, mean and out are (n, classes, d), y are then numbers of classes.
 * With `places` (S, width), X (S, width) has only the entries at these columns; the others are zero. */
typedef struct {
    const void *X, *x, *y; /* without x the coefficients are there; without y they are the products */
    const int64_t *ptr, *batch;
    const uint32_t *places;
    int64_t S, n, d, B, width, classes, loss; /* loss: SQUARES, LOGISTIC, or of the softmax of so many classes */
    int renew;
    double l2;
    void *table, *mean, *coef, *out;
    int64_t agent; /* that all threads share */
} Model;

/* Logistic losses of samples at K points (d, K), a multiple of WIDTH, and the sums of their gradients (d, K). The samples have weights
 * w, and few entries as in a `Model`. */
typedef struct {
    void *losses, *gradients;
    const void *y, *w, *X, *points;
    const uint32_t *places;
    int64_t S, K, d, width;
} Losses;

typedef struct {
    void *t;
    const void *y;
    int64_t classes;
} Scores;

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

/* log(1 + exp(−t)) and, in place of t, 1/(1 + exp(t)). With e = exp(−|t|) the first is log(1 + e) = 2 artanh z, z = e/(2 + e) ≤ 1/3,
 * as a series of 17 terms, and −t where t is negative. */
CLONES static void softplus(double *restrict t, double *restrict loss, int64_t count) {
    for (int64_t i = 0; i < count; i++) {
        const double u = t[i], e = exponential(u < 0 ? u : -u), z = e / (2 + e), q = z * z;
        double p = 1. / 33;
        p = p * q + 1. / 31, p = p * q + 1. / 29, p = p * q + 1. / 27, p = p * q + 1. / 25, p = p * q + 1. / 23;
        p = p * q + 1. / 21, p = p * q + 1. / 19, p = p * q + 1. / 17, p = p * q + 1. / 15, p = p * q + 1. / 13;
        p = p * q + 1. / 11, p = p * q + 1. / 9, p = p * q + 1. / 7, p = p * q + 1. / 5, p = p * q + 1. / 3, p = p * q + 1;
        loss[i] = 2 * z * p + (u < 0 ? -u : 0);
        t[i] = (u < 0 ? 1 : e) / (1 + e);
    }
}

#define FLOOR BY_PRECISION(floorf, floor)
#define SOURCE "dense.c"
#include "precisions.h"

/* --- Python: each function says what it takes; its arrays are described where its NumPy twin is --------------------- */

/* Other threads of Python go on meanwhile, unless the work is so short that letting them takes as long. */
static PyThreadState *unlock(int64_t work) { return work > FEW ? PyEval_SaveThread() : NULL; }

static void lock(PyThreadState *own) {
    if (own) PyEval_RestoreThread(own);
}

/* On as many threads as `work` entries pay for. */
static void run(int64_t work, int64_t rows, int64_t d, int64_t unit, Work *body, void *context) {
    PyThreadState *own = unlock(work);
    share_rows(threads_for(work, SOME), rows, d, unit, body, context);
    lock(own);
}

/* ptr (n + 1,) rises from 0 to `end`. */
static int rises(const int64_t *ptr, int64_t n, int64_t end) {
    int wrong = ptr[0] != 0 || ptr[n] != end;
    for (int64_t i = 0; i < n; i++) wrong |= ptr[i] > ptr[i + 1];
    return !wrong;
}

static int below(const int64_t *at, int64_t count, int64_t end) {
    int wrong = 0;
    for (int64_t i = 0; i < count; i++) wrong |= at[i] < 0 || at[i] >= end;
    return !wrong;
}

typedef struct {
    uint64_t seed;
    int64_t round, tag, rows;
    const int64_t *ids;
    Philox p;
} Draws;

#define KEY IN(key.seed), IN(key.round), IN(key.tag), IN(key.ids, &key.rows)

static int set_key(Draws *key) {
    if (!require(key->round >> 32 == 0 && key->tag >> 32 == 0, "round and tag are 32-bit words")) return 0;
    philox_key(&key->p, key->seed, (uint64_t)key->round, (uint64_t)key->tag);
    return require(below(key->ids, key->rows, (int64_t)1 << 32), "ids are from 0 to 2^32 - 1");
}

static PyObject *draw(PyObject *const *args, Py_ssize_t nargs, int halves) {
    Draws key = {.rows = ANY};
    int64_t count = ANY;
    void *out;
    TAKE(KEY, ARGUMENT(halves ? 'H' : 'I', WRITTEN, out, &key.rows, &count));
    NEED(set_key(&key) && count >> (34 + halves) == 0, "too many words a row");
    PyThreadState *own = unlock(key.rows * count);
    for (int64_t i = 0; i < key.rows; i++) {
        if (halves) fill_halves(&key.p, (uint32_t)key.ids[i], (uint16_t *)out + i * count, count);
        else fill_words(&key.p, (uint32_t)key.ids[i], (uint32_t *)out + i * count, count);
    }
    lock(own);
    return done(call, none());
}

FUNCTION(words) { return draw(args, nargs, 0); }
FUNCTION(halves) { return draw(args, nargs, 1); }

FUNCTION(sample_batches) {
    Draws key = {.rows = ANY};
    int64_t batch = ANY, largest = 0, *out;
    const int64_t *sizes;
    TAKE(KEY, IN(sizes, &key.rows), OUT(out, &key.rows, &batch));
    NEED(set_key(&key), "key");
    for (int64_t i = 0; i < key.rows; i++) {
        NEED(sizes[i] >= batch && sizes[i] >> 32 == 0, "a batch exceeds its samples, or these 2^32");
        if (sizes[i] > largest) largest = sizes[i];
    }
    uint32_t *draws = PyMem_Malloc(sizeof *draws * (size_t)(batch + 1));
    uint64_t *taken = PyMem_Calloc((size_t)(largest / 64 + 1), sizeof *taken);
    const int memory = draws && taken;
    PyThreadState *own = unlock(key.rows * batch);
    for (int64_t i = 0; memory && i < key.rows; i++) {
        fill_words(&key.p, (uint32_t)key.ids[i], draws, batch);
        floyd(draws, sizes[i], batch, out + i * batch, batch > 64 ? taken : NULL);
    }
    lock(own);
    PyMem_Free(draws);
    PyMem_Free(taken);
    return done(call, memory ? none() : PyErr_NoMemory());
}

FUNCTION(all_finite) { /* is every entry finite? */
    Check rows = {.n = ANY, .d = ANY};
    TAKE(IN(rows.v, &rows.n, &rows.d));
    run(rows.n * rows.d, 1, rows.n * rows.d, 1, OF_REAL(check), &rows);
    return done(call, PyBool_FromLong(!rows.bad));
}

FUNCTION(copy_finite) { /* out = v, numbers or their bytes; was every entry finite? */
    Check rows = {.n = ANY, .d = ANY};
    int64_t bytes = ANY;
    TAKE(BYTES(rows.v, &rows.n, &bytes), OUT(rows.out, &rows.n, &rows.d));
    NEED(bytes == rows.d * call->size, "v and out differ in bytes");
    run(2 * rows.n * rows.d, 1, rows.n * rows.d, 1, OF_REAL(check), &rows);
    return done(call, PyBool_FromLong(!rows.bad));
}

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

FUNCTION(total) {
    Sum s = {.d = ANY};
    int64_t m = ANY, n = ANY;
    TAKE(IN(s.x, &m, &s.d), ENDS(s.ptr, &n), OUT(s.out, &n, &s.d));
    NEED(rises(s.ptr, n, m), "ptr does not rise to the number of rows");
    run((m + n) * s.d, n, s.d, 1, OF_REAL(total), &s);
    return done(call, none());
}

/* Would row by row most agents wait for the memory, as the rows of their neighbors are neither near nor few? */
static int scattered(const int64_t *ptr, const int64_t *head, int64_t n, int64_t row_bytes) {
    int64_t far = 0;
    for (int64_t i = 0; i < n; i++)
        for (int64_t a = ptr[i]; a < ptr[i + 1]; a++) far += (head[a] > i ? head[a] - i : i - head[a]) > FAR / row_bytes;
    return far >= 2 * n;
}

FUNCTION(disagreement) {
    Sum s = {.d = ANY};
    int64_t known = ANY, m = ANY, n = ANY;
    TAKE(IN(s.x, &known, &s.d), ENDS(s.ptr, &n), IN(s.head, &m), MAYBE(s.weights, &m), OUT(s.out, &n, &s.d));
    NEED(known >= n && rises(s.ptr, n, m), "ptr does not rise to the number of arcs, or x has too few rows");
    NEED(below(s.head, m, known), "head");
    s.together = s.d && scattered(s.ptr, s.head, n, s.d * call->size) ? n : 0;
    run((m + n) * s.d, s.together ? 1 : n, s.d, 1, OF_REAL(disagreement), &s);
    return done(call, none());
}

/* Where the rows of blocks (first row, payload) lie, all of them once. */
static int take_rows(Py_buffer *payloads, PyObject *blocks, const uint8_t **at, int64_t rows) {
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(blocks); i++) {
        PyObject *block = PyTuple_GET_ITEM(blocks, i);
        if (!require(PyTuple_Check(block) && PyTuple_GET_SIZE(block) == 2, "a block needs its row and payload")) return 0;
        const int64_t first = PyLong_AsLongLong(PyTuple_GET_ITEM(block, 0));
        if (PyErr_Occurred() || PyObject_GetBuffer(PyTuple_GET_ITEM(block, 1), &payloads[i], PyBUF_C_CONTIGUOUS)) return 0;
        const Py_buffer *b = &payloads[i];
        if (!require(b->ndim == 2 && b->itemsize == 1, "a payload needs rows of bytes")) return 0;
        if (!require(first >= 0 && first + b->shape[0] <= rows && b->shape[1] == payloads[0].shape[1], "a block does not fit")) return 0;
        for (int64_t r = 0; r < b->shape[0]; r++) {
            if (!require(!at[first + r], "a row comes twice")) return 0;
            at[first + r] = (const uint8_t *)b->buf + r * b->shape[1];
        }
    }
    for (int64_t r = 0; r < rows; r++)
        if (!require(at[r] != NULL, "a row is missing")) return 0;
    return 1;
}

/* Of received rows û = u + q, or q without u, whose messages lie in `blocks`, out is the disagreement, and u ← u + η q; width = 0:
 * plain numbers. Blocks come in any order, and their rows begin at any byte. False where a message is damaged; None, and nothing
 * is done, where rows are too many to gain by it. */
FUNCTION(mix) {
    Grid g = {.d = ANY};
    Mix job = {.own = ANY};
    PyObject *blocks, *result = NULL;
    int64_t rows, known = ANY, m = ANY;
    TAKE(IN(blocks), IN(rows), MAYBE_OUT(job.u, &known, &g.d), ENDS(job.ptr, &job.own), IN(job.head, &m),
         MAYBE(job.weights, &m), OUT(job.out, &job.own, &g.d), GRID, IN(job.gain), IN(job.eta));
    NEED(g.d >= 1 && job.own >= 1 && rows >= job.own && (known == ANY || known == rows), "rows");
    NEED(rises(job.ptr, job.own, m) && below(job.head, m, rows), "ptr or head");
    NEED(PyTuple_Check(blocks) && PyTuple_GET_SIZE(blocks) > 0, "blocks");
    const Py_ssize_t count = PyTuple_GET_SIZE(blocks);
    Py_buffer *payloads = PyMem_Calloc((size_t)count, sizeof *payloads);
    job.at = PyMem_Calloc((size_t)rows, sizeof *job.at);
    if (!payloads || !job.at) PyErr_NoMemory();
    else if (take_rows(payloads, blocks, job.at, rows)) {
        g.row_bytes = payloads->shape[1], job.rows = rows, job.d = g.d, job.g = g.width ? &g : NULL, job.aligned = 1;
        for (int64_t r = 0; r < rows; r++) job.aligned &= (uintptr_t)job.at[r] % (uintptr_t)call->size == 0;
        const int good = job.g ? is_grid(&g) : require(g.row_bytes == g.d * call->size, "bytes of a row");
        const int64_t unit = good && job.g ? unit_of(&g) : TILE;
        if (good && rows > ROOM / (unit < g.d ? unit : g.d) / call->size) result = none(); /* columns of all do not stay in the cache */
        else if (good) {
            run((rows + m) * g.d, 1, g.d, unit, OF_REAL(mix), &job);
            result = job.failed == FULL ? PyErr_NoMemory() : PyBool_FromLong(!job.failed);
        }
    }
    for (Py_ssize_t i = 0; payloads && i < count; i++) PyBuffer_Release(&payloads[i]);
    PyMem_Free(payloads);
    PyMem_Free(job.at);
    return done(call, result);
}

FUNCTION(blend) { /* out = a y + b w + c x[at]; out may be y or w, or x where there is no `at`. With `each`, c is a number a row */
    Blend s = {.d = ANY};
    int64_t k = ANY, l = ANY;
    TAKE(IN(s.a), IN(s.y, &k, &s.d), IN(s.b), IN(s.w, &k, &s.d), IN(s.c), MAYBE(s.x, &l, &s.d), MAYBE(s.at, &k),
         OUT(s.out, &k, &s.d), MAYBE(s.each, &k));
    NEED(!s.x || (s.at ? below(s.at, k, l) : l == k), "x or at does not fit");
    run(2 * k * s.d, k, s.d, 1, OF_REAL(blend), &s);
    return done(call, none());
}

static int64_t coefficients_of(const Model *m) { return m->batch ? m->n * m->B : m->S; }

CLONES static int columns_below(const uint32_t *places, int64_t count, int64_t d) {
    uint32_t most = 0;
    for (int64_t e = 0; e < count; e++) most = places[e] > most ? places[e] : most;
    return most < d;
}

/* `columns` are those of x, `numbers` the coefficients; ANY where a call has none of these. */
static int is_model(const Call *call, Model *m, int64_t columns, int64_t numbers) {
    const int64_t all = coefficients_of(m);
    m->classes = m->loss > LOGISTIC ? m->loss : m->loss == ANY && all ? numbers / all : 1;
    if (!require(numbers == ANY || numbers == all * m->classes, "not one coefficient a sample, or a class")) return 0;
    if (!require(m->classes >= 1 && m->classes <= TILE, "too many classes")) return 0;
    m->d = columns / m->classes;
    if (!require(m->d >= 1, "no columns")) return 0;
    if (!require(m->d * m->classes == columns && (m->places ? m->d >= LANES : m->width == m->d), "X does not have as many columns as x"))
        return 0;
    if (!require(rises(m->ptr, m->n, m->S), "ptr does not rise to the number of samples")) return 0;
    int good = 1;
    for (int64_t i = 0; m->batch && i < m->n; i++) good &= below(m->batch + i * m->B, m->B, m->ptr[i + 1] - m->ptr[i]);
    if (!require(good, "index beyond an agent's samples")) return 0;
    if (m->classes > 1 && m->y) {
        if (!m->batch) good = OF_REAL(labels)(m->y, NULL, m->S, m->classes);
        for (int64_t i = 0; m->batch && i < m->n; i++)
            good &= OF_REAL(labels)((const char *)m->y + m->ptr[i] * call->size, m->batch + i * m->B, m->B, m->classes);
        if (!require(good, "y is no class")) return 0;
    }
    if (m->places && !m->batch) good = columns_below(m->places, m->S * m->width, m->d);
    for (int64_t i = 0; m->places && m->batch && i < m->n; i++)
        for (int64_t h = 0; h < m->B; h++)
            good &= columns_below(m->places + (m->ptr[i] + m->batch[i * m->B + h]) * m->width, m->width, m->d);
    return require(good, "a place beyond the columns");
}

/* Threads share the agents. Where these are much fewer, threads share the samples of each, for their coefficients, then its
 * columns: that reads the samples twice. */
static void run_model(const Call *call, Model *m) {
    const int64_t all = coefficients_of(m) * m->classes, entries = all * m->width;
    const int count = threads_for(entries, FAIR), few = 3 * m->n < count;
    void *room = NULL;
    PyThreadState *own = unlock(entries);
    if (few && !m->coef) m->coef = room = malloc((size_t)(all * call->size));
    if (!few || !m->coef) share(count, m->n, PART * m->n / (entries + 1) + 1, 1, 1, OF_REAL(agents), m);
    else
        for (m->agent = 0; m->agent < m->n; m->agent++) {
            const int64_t samples = m->batch ? m->B : m->ptr[m->agent + 1] - m->ptr[m->agent];
            if (m->x) share(count, samples, PART / (m->width + 1) + 1, 1, 1, OF_REAL(samples), m);
            if (m->out) share(count, 1, 1, m->d, ceil_div(m->d, LANES * count) * LANES, OF_REAL(columns), m);
        }
    free(room);
    lock(own);
}

#define MODEL IN(m.X, &m.S, &m.width), ENDS(m.ptr, &m.n), MAYBE(m.batch, &m.n, &m.B)
#define PLACES ARGUMENT('I', OPTIONAL, m.places, &m.S, &m.width)
#define NEW_MODEL {.S = ANY, .n = ANY, .B = ANY, .width = ANY, .loss = ANY}

FUNCTION(glm_widest) { /* entries of a row of X that are not zero, at most; any number above `most` where that is more */
    const void *X;
    int64_t rows = ANY, d = ANY, most;
    TAKE(IN(X, &rows, &d), IN(most));
    return done(call, PyLong_FromLongLong(OF_REAL(widest)(X, rows, d, most)));
}

FUNCTION(glm_entries) { /* these entries and their columns, as the functions below read them */
    const void *X;
    void *entries;
    uint32_t *places;
    int64_t rows = ANY, d = ANY, width = ANY;
    TAKE(IN(X, &rows, &d), OUT(entries, &rows, &width), ARGUMENT('I', WRITTEN, places, &rows, &width));
    NEED(OF_REAL(pick)(X, rows, d, width, entries, places), "a row has more entries");
    return done(call, none());
}

FUNCTION(glm_coefficients) { /* of all samples, or of the batches: φ'(a·x_i, y); a·x_i alone where y is None */
    Model m = NEW_MODEL;
    int64_t columns = ANY, numbers = ANY;
    TAKE(MODEL, IN(m.x, &m.n, &columns), MAYBE(m.y, &m.S), IN(m.loss), OUT(m.coef, &numbers), PLACES);
    NEED(is_model(call, &m, columns, numbers), "no model");
    run_model(call, &m);
    return done(call, none());
}

FUNCTION(glm_combine) { /* out[i] = Σ_h coef[h] a_h, in the order of the samples */
    Model m = NEW_MODEL;
    int64_t columns = ANY, numbers = ANY;
    TAKE(MODEL, IN(m.coef, &numbers), OUT(m.out, &m.n, &columns), PLACES);
    NEED(is_model(call, &m, columns, numbers), "no model");
    run_model(call, &m);
    return done(call, none());
}

FUNCTION(glm_estimate) { /* `Problem.estimate`, agent by agent, so that its samples are read from memory once */
    Model m = NEW_MODEL;
    int64_t columns = ANY, kept = ANY;
    TAKE(MODEL, IN(m.x, &m.n, &columns), IN(m.y, &m.S), IN(m.loss), IN(m.l2), MAYBE_OUT(m.table, &kept),
         MAYBE_OUT(m.mean, &m.n, &columns), IN(m.renew), OUT(m.out, &m.n, &columns), PLACES);
    NEED(is_model(call, &m, columns, ANY) && (!m.table || kept == m.S * m.classes), "a table of another size");
    NEED(!m.renew || (m.table && m.mean), "nothing to renew");
    run_model(call, &m);
    return done(call, none());
}

FUNCTION(softmax_errors) { /* see `errors` */
    Scores s = {.classes = ANY};
    int64_t rows = ANY;
    TAKE(OUT(s.t, &rows, &s.classes), IN(s.y, &rows));
    NEED(s.classes >= 1 && OF_REAL(labels)(s.y, NULL, rows, s.classes), "y is no class");
    run(4 * rows * s.classes, rows, s.classes, s.classes, OF_REAL(some_errors), &s);
    return done(call, none());
}

FUNCTION(logistic) { /* log(1 + exp(−t)), and t ← 1/(1 + exp(t)); float64 */
    int64_t count = ANY;
    void *t, *loss;
    TAKE(OUT(t, &count), OUT(loss, &count));
    NEED(call->real == 'd', "float64 is needed");
    PyThreadState *own = unlock(count);
    softplus(t, loss, count);
    lock(own);
    return done(call, none());
}

FUNCTION(glm_evaluate) { /* for metrics: see `Losses`; adds to both */
    Losses s = {.S = ANY, .K = ANY, .d = ANY, .width = ANY};
    TAKE(IN(s.X, &s.S, &s.width), ARGUMENT('I', 0, s.places, &s.S, &s.width), IN(s.points, &s.d, &s.K), IN(s.y, &s.S), IN(s.w, &s.S),
         OUT(s.losses, &s.K), OUT(s.gradients, &s.d, &s.K));
    NEED(columns_below(s.places, s.S * s.width, s.d) && s.K % (32 / call->size) == 0, "a place beyond the columns, or points that fill no vectors");
    PyThreadState *own = unlock(s.S * s.K);
    OF_REAL(losses)(&s);
    lock(own);
    return done(call, none());
}

FUNCTION(glm_gram) { /* out = Σ_h w_h a_h a_hᵀ of samples with few entries */
    const void *X, *w;
    const uint32_t *places;
    void *out;
    int64_t S = ANY, d = ANY, width = ANY;
    TAKE(IN(X, &S, &width), ARGUMENT('I', 0, places, &S, &width), IN(w, &S), OUT(out, &d, &d));
    NEED(columns_below(places, S * width, d), "a place beyond the columns");
    PyThreadState *own = unlock(S * width * width);
    OF_REAL(gram)(X, places, w, S, width, out, d);
    lock(own);
    return done(call, none());
}

static PyMethodDef methods[] = {
    METHOD(use_threads), METHOD(words), METHOD(halves), METHOD(sample_batches), METHOD(all_finite), METHOD(copy_finite),
    METHOD(quantize_encode), METHOD(quantize_decode), METHOD(quantize_advance), METHOD(total), METHOD(disagreement), METHOD(mix),
    METHOD(blend), METHOD(glm_widest), METHOD(glm_entries), METHOD(glm_coefficients), METHOD(glm_combine), METHOD(glm_estimate),
    METHOD(softmax_errors), METHOD(logistic), METHOD(glm_evaluate), METHOD(glm_gram),
    {NULL, NULL, 0, NULL}};

MODULE("decentral.kernels._dense", "Inner loops in C; NumPy twins stand where they are called.");

PyMODINIT_FUNC PyInit__dense(void) {
    select_philox();
    return PyModule_Create(&module);
}

#else /* --- for REAL = float and double ---------------------------------------------------------------------------- */

typedef REAL NAME(anywhere) __attribute__((aligned(1), may_alias)); /* in a message */
typedef BITS NAME(bits) __attribute__((aligned(1), may_alias));
enum { NAME(WIDTH) = 32 / sizeof(REAL) };
typedef REAL NAME(vector) __attribute__((vector_size(32)));
typedef REAL NAME(unaligned) __attribute__((vector_size(32), aligned(sizeof(REAL)), may_alias));

/* The bits of the largest magnitude: integer order is the order of magnitudes, infinity and NaN come last. */
INLINE NAME(bits) NAME(largest)(const REAL *v, int64_t n) {
    const NAME(bits) *bits = (const NAME(bits) *)v;
    const NAME(bits) magnitude = sizeof(REAL) == 4 ? (NAME(bits))INT32_MAX : (NAME(bits))INT64_MAX;
    NAME(bits) m = 0;
#pragma GCC unroll 4
    for (int64_t i = 0; i < n; i++) {
        const NAME(bits) a = bits[i] & magnitude;
        m = a > m ? a : m;
    }
    return m;
}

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

INLINE REAL NAME(from_bits)(NAME(bits) b) {
    REAL x;
    memcpy(&x, &b, sizeof x);
    return x;
}

CLONES static int NAME(finite)(const REAL *v, int64_t n) { return NAME(from_bits)(NAME(largest)(v, n)) < (REAL)INFINITY; }

/* Entries begin..end − 1, some at a time, so that what is copied is checked while it is in the cache. */
static void NAME(check)(void *context, const Part *part) {
    Check *c = context;
    const REAL *v = c->v;
    REAL *out = c->out;
    for (int64_t e = part->begin, size; e < part->end; e += size) {
        size = part->end - e < 2 * TILE ? part->end - e : 2 * TILE;
        if (out) memcpy(out + e, v + e, sizeof(REAL) * (size_t)size);
        if (!NAME(finite)((out ? out : v) + e, size)) __atomic_store_n(&c->bad, 1, __ATOMIC_RELAXED);
    }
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

/* --- Sums over a neighborhood, in arc order; columns in chunks that stay in the first cache ----------------------- */

enum { NAME(CHUNK) = 4096 / sizeof(REAL) };

CLONES static void NAME(total)(void *context, const Part *part) {
    const Sum *s = context;
    const Part p = *part;
    const int64_t *ptr = s->ptr, d = s->d;
    const REAL *z = s->x;
    REAL *out = (REAL *)s->out + p.first * d;
    for (int64_t i = p.first; i < p.last; i++, out += d)
        for (int64_t start = p.begin; start < p.end; start += NAME(CHUNK)) {
            const int64_t size = p.end - start < NAME(CHUNK) ? p.end - start : NAME(CHUNK);
            REAL *restrict sum = out + start;
            if (ptr[i] == ptr[i + 1]) memset(sum, 0, sizeof(REAL) * (size_t)size);
            else memcpy(sum, z + ptr[i] * d + start, sizeof(REAL) * (size_t)size);
            for (int64_t a = ptr[i] + 1; a < ptr[i + 1]; a++) {
                const REAL *restrict term = z + a * d + start;
                for (int64_t k = 0; k < size; k++) sum[k] += term[k];
            }
        }
}

/* sum += w (here − there), w = 1 where there is no weight */
INLINE void NAME(add_difference)(REAL *restrict sum, const REAL *restrict here, const REAL *restrict there, const REAL *weight, int64_t n) {
    const REAL w = weight ? *weight : 1;
    if (weight)
        for (int64_t k = 0; k < n; k++) sum[k] += w * (here[k] - there[k]);
    else
        for (int64_t k = 0; k < n; k++) sum[k] += here[k] - there[k];
}

CLONES static void NAME(disagreement)(void *context, const Part *part) {
    const Sum *s = context;
    const Part p = *part;
    const int64_t *ptr = s->ptr, *head = s->head, d = s->d;
    const int64_t last = s->together ? s->together : p.last, columns = s->together ? NAME(CHUNK) : p.end - p.begin;
    const REAL *x = s->x, *weights = s->weights;
    for (int64_t begin = p.begin; begin < p.end; begin += columns)
        for (int64_t i = p.first; i < last; i++)
            for (int64_t start = begin; start < begin + columns && start < p.end; start += NAME(CHUNK)) {
                const int64_t size = p.end - start < NAME(CHUNK) ? p.end - start : NAME(CHUNK);
                REAL *restrict sum = (REAL *)s->out + i * d + start;
                const REAL *restrict here = x + i * d + start;
                memset(sum, 0, sizeof(REAL) * (size_t)size);
                for (int64_t a = ptr[i]; a < ptr[i + 1]; a++)
                    NAME(add_difference)(sum, here, x + head[a] * d + start, weights ? weights + a : NULL, size);
            }
}

/* A piece of `disagreement` with rows that lie anywhere. */
INLINE void NAME(differences)(const REAL **row, const Mix *m, int64_t i, int64_t start, int64_t size) {
    const REAL *restrict here = row[i] + start, *weights = m->weights;
    REAL *restrict sum = (REAL *)m->out + i * m->d + start;
    memset(sum, 0, sizeof(REAL) * (size_t)size);
    for (int64_t a = m->ptr[i]; a < m->ptr[i + 1]; a++)
        NAME(add_difference)(sum, here, row[m->head[a]] + start, weights ? weights + a : NULL, size);
}

/* Columns begin..end − 1 of received row r: û = u + q to `to` or, where that is NULL, nowhere; u ← u + η q. */
INLINE int NAME(receive)(const Mix *m, int64_t r, REAL *to, int64_t begin, int64_t end) {
    const NAME(Target) target = {to, m->u ? (REAL *)m->u + r * m->d : NULL, (REAL)m->eta};
    if (m->g) return NAME(decode)(m->at[r], &target, m->g, (REAL)m->gain, begin, end);
    const NAME(anywhere) *restrict q = (const NAME(anywhere) *)m->at[r];
    if (!NAME(finite)(q + begin, end - begin)) return 0;
    if (!target.u) {
        if (to) memcpy(to + begin, q + begin, sizeof(REAL) * (size_t)(end - begin));
        return 1;
    }
    REAL *restrict u = target.u;
    if (to)
        for (int64_t e = begin; e < end; e++) to[e] = u[e] + q[e];
    for (int64_t e = begin; e < end; e++) u[e] += target.eta * q[e];
    return 1;
}

CLONES static void NAME(mix)(void *context, const Part *part) {
    Mix *m = context;
    const int64_t unit = m->g ? unit_of(m->g) : TILE, room = ROOM / (int64_t)sizeof(REAL) / m->rows, most = part->end - part->begin;
    const int64_t columns = room < most ? room / unit * unit : most;
    const int kept = m->u ? m->eta != 1 : m->g || !m->aligned; /* û is neither u nor the message */
    const REAL **row = malloc(sizeof *row * (size_t)m->rows);
    REAL *scratch = kept ? malloc(sizeof *scratch * (size_t)(m->rows * columns)) : NULL;
    if (!row || (kept && !scratch)) __atomic_store_n(&m->failed, FULL, __ATOMIC_RELAXED);
    for (int64_t begin = part->begin; begin < part->end && !__atomic_load_n(&m->failed, __ATOMIC_RELAXED); begin += columns) {
        const int64_t end = part->end - begin < columns ? part->end : begin + columns;
        for (int64_t r = 0; r < m->rows; r++) {
            REAL *to = kept ? scratch + r * columns - begin : NULL;
            if (!NAME(receive)(m, r, to, begin, end)) __atomic_store_n(&m->failed, BAD, __ATOMIC_RELAXED);
            row[r] = to ? to : m->u ? (const REAL *)m->u + r * m->d : (const REAL *)m->at[r];
        }
        for (int64_t i = 0; i < m->own; i++)
            for (int64_t e = begin; e < end; e += NAME(CHUNK))
                NAME(differences)(row, m, i, e, end - e < NAME(CHUNK) ? end - e : NAME(CHUNK));
    }
    free(row);
    free(scratch);
}

/* a y + b w + c x[at] on every row; x or at may be missing. */
CLONES static void NAME(blend)(void *context, const Part *part) {
    const Blend *t = context;
    const Part p = *part;
    const int64_t *at = t->at, d = t->d;
    const REAL a = (REAL)t->a, b = (REAL)t->b, *x = t->x, *each = t->each;
    const REAL *y = (const REAL *)t->y + p.first * d, *w = (const REAL *)t->w + p.first * d;
    REAL *out = (REAL *)t->out + p.first * d;
    for (int64_t i = p.first; i < p.last; i++, y += d, w += d, out += d) {
        const REAL *from = x ? x + (at ? at[i] : i) * d : NULL, c = each ? each[i] : (REAL)t->c;
        if (from == out) /* each entry is read before it is written: no dependence, whatever out is */
#pragma GCC ivdep
            for (int64_t k = p.begin; k < p.end; k++) out[k] = (a * y[k] + b * w[k]) + c * out[k];
        else if (from)
#pragma GCC ivdep
            for (int64_t k = p.begin; k < p.end; k++) out[k] = (a * y[k] + b * w[k]) + c * from[k];
        else
#pragma GCC ivdep
            for (int64_t k = p.begin; k < p.end; k++) out[k] = a * y[k] + b * w[k];
    }
}

/* --- Linear models: several samples at a time, each with the arithmetic that it would have alone ------------------ */

INLINE REAL NAME(fold)(const NAME(vector) *acc) {
    REAL lane[NAME(WIDTH)];
    memcpy(lane, acc, sizeof lane);
    for (int half = NAME(WIDTH) / 2; half; half /= 2)
        for (int l = 0; l < half; l++) lane[l] += lane[l + half];
    return lane[0];
}

/* The samples h..h + some − 1 of agent i. */
INLINE void NAME(find)(const Model *m, int64_t i, int64_t h, int64_t some, const REAL **a) {
    const int64_t *which = m->batch ? m->batch + i * m->B : NULL;
    const REAL *first = (const REAL *)m->X + m->ptr[i] * m->width;
    for (int64_t j = 0; j < some; j++) a[j] = first + (which ? which[h + j] : h + j) * m->width;
}

INLINE const uint32_t *NAME(places)(const Model *m, const REAL *a) { return m->places + (a - (const REAL *)m->X); }

/* The entries that are not zero of the row that has most; more than `most` where that is more. */
CLONES static int64_t NAME(widest)(const void *from, int64_t rows, int64_t d, int64_t most) {
    int64_t found = 0;
    for (const REAL *X = from; rows && found <= most; rows--, X += d) {
        int64_t count = 0;
        for (int64_t k = 0; k < d; k++) count += X[k] != 0;
        found = count > found ? count : found;
    }
    return found;
}

/* These entries and their columns, those of the last step of `products` first, then zeros. Returns whether they have room. */
static int NAME(pick)(const void *from, int64_t rows, int64_t d, int64_t width, void *to, uint32_t *places) {
    const int64_t body = d - d % NAME(WIDTH);
    const REAL *X = from;
    REAL *entries = to;
    for (; rows; rows--, X += d, entries += width, places += width) {
        int64_t e = 0;
        for (int64_t k = 0; k < d; k++) {
            const int64_t column = k < d - body ? body + k : k - (d - body);
            if (X[column] == 0) continue;
            if (e == width) return 0;
            entries[e] = X[column], places[e++] = (uint32_t)column;
        }
        for (; e < width; e++) entries[e] = 0, places[e] = 0;
    }
    return 1;
}

/* `products` of samples with few entries: each goes to the lane that it has there, those of the last step first. Zeros change no sum.
 * Where the samples have many more entries than x, x is put into these lanes once. */
CLONES static void NAME(few_products)(const Model *m, const REAL *x, const REAL *const *a, int64_t some, REAL *out) {
    const int64_t width = m->width;
    const uint32_t rest = (uint32_t)(m->d % NAME(WIDTH)), body = (uint32_t)m->d - rest;
    NAME(vector) only[NAME(WIDTH)];
    for (int l = 0; l < NAME(WIDTH); l++)
        for (int k = 0; k < NAME(WIDTH); k++) only[l][k] = k == l;
#define IN_LANE(k) (only[((k) - ((k) >= body ? rest : 0)) % NAME(WIDTH)] * x[k])
    int64_t j = 0;
    if (m->d <= NEAR / 2 / (int64_t)sizeof(NAME(vector)) && 2 * m->d < some * width) {
        NAME(vector) lanes[m->d];
        for (uint32_t k = 0; k < m->d; k++) lanes[k] = IN_LANE(k);
        for (; j + 4 <= some; j += 4) {
            NAME(vector) s[4] = {{0}};
            for (int64_t e = 0; e < width; e++)
                for (int l = 0; l < 4; l++) s[l] += a[j + l][e] * lanes[NAME(places)(m, a[j + l])[e]];
            for (int l = 0; l < 4; l++) out[(j + l) * m->classes] = NAME(fold)(&s[l]);
        }
    }
    for (; j < some; j++) {
        const uint32_t *at = NAME(places)(m, a[j]);
        NAME(vector) s = {0};
        for (int64_t e = 0; e < width; e++) s += a[j][e] * IN_LANE(at[e]);
        out[j * m->classes] = NAME(fold)(&s);
    }
#undef IN_LANE
}

#define LOAD(p) (*(const NAME(unaligned) *)(p))

/* `products` of so many samples at once. */
INLINE void NAME(dots)(const REAL *const *a, const REAL *x, int64_t d, NAME(vector) tail, int many, REAL *out, int64_t C) {
    const int64_t body = d - d % NAME(WIDTH), last = d - NAME(WIDTH);
    NAME(vector) s[AT_ONCE];
#pragma GCC unroll 8
    for (int j = 0; j < many; j++) s[j] = LOAD(a[j] + last) * tail;
    for (int64_t k = 0; k < body; k += NAME(WIDTH)) {
        const NAME(vector) b = LOAD(x + k);
#pragma GCC unroll 8
        for (int j = 0; j < many; j++) s[j] += LOAD(a[j] + k) * b;
    }
#pragma GCC unroll 8
    for (int j = 0; j < many; j++) out[j * C] = NAME(fold)(&s[j]);
}

/* out[j · classes] = a_j · x. Products are added in WIDTH lanes, then the lanes by halves; the last, partial step reads the last WIDTH
 * entries against x with zeros where it overlaps. */
CLONES static void NAME(products)(const Model *m, const REAL *x, const REAL *const *a, int64_t some, REAL *out) {
    const int64_t d = m->d, C = m->classes, rest = d % NAME(WIDTH);
    int64_t j = 0;
    if (d < NAME(WIDTH)) {
        for (; j < some; j++) {
            REAL s = 0;
            for (int64_t k = 0; k < d; k++) s += a[j][k] * x[k];
            out[j * C] = s;
        }
        return;
    }
    REAL partial[NAME(WIDTH)] = {0};
    memcpy(partial + NAME(WIDTH) - rest, x + d - rest, sizeof(REAL) * (size_t)rest);
    const NAME(vector) tail = LOAD(partial);
    for (; j + AT_ONCE <= some; j += AT_ONCE) NAME(dots)(a + j, x, d, tail, AT_ONCE, out + j * C, C);
    if (some - j >= 4) NAME(dots)(a + j, x, d, tail, 4, out + j * C, C), j += 4;
    if (some - j >= 2) NAME(dots)(a + j, x, d, tail, 2, out + j * C, C), j += 2;
    if (some > j) NAME(dots)(a + j, x, d, tail, 1, out + j * C, C);
}

/* φ'(t, b) in place of the products t: of the logistic loss, or of least squares. */
CLONES static void NAME(slopes)(REAL *restrict t, const REAL *restrict y, int logistic, int64_t count) {
    if (!logistic)
        for (int64_t h = 0; h < count; h++) t[h] -= y[h];
    else
        for (int64_t h = 0; h < count; h++) t[h] = -((REAL)(1 / (1 + exponential(t[h] * y[h]))) * y[h]);
}

/* Are all labels classes? With `which`, those of these samples. */
CLONES static int NAME(labels)(const void *from, const int64_t *which, int64_t count, int64_t classes) {
    const REAL *y = from;
    int wrong = 0;
    for (int64_t h = 0; h < count; h++) {
        const REAL label = y[which ? which[h] : h];
        wrong |= !(label >= 0 && label < (REAL)classes);
    }
    return !wrong;
}

/* softmax(t) less one at the class y of each row, in place. Exponentials of many rows at once. */
CLONES static void NAME(errors)(REAL *restrict t, const REAL *restrict y, int64_t C, int64_t rows) {
    for (int64_t h = 0; h < rows; h++) {
        REAL *row = t + h * C, most = row[0];
        for (int64_t c = 1; c < C; c++) most = row[c] > most ? row[c] : most;
        for (int64_t c = 0; c < C; c++) row[c] -= most;
    }
    for (int64_t i = 0; i < rows * C; i++) t[i] = (REAL)exponential((double)t[i]);
    for (int64_t h = 0; h < rows; h++) {
        REAL *row = t + h * C, sum = 0;
        for (int64_t c = 0; c < C; c++) sum += row[c];
        for (int64_t c = 0; c < C; c++) row[c] /= sum;
        row[(int64_t)y[h]] -= 1;
    }
}

static void NAME(some_errors)(void *context, const Part *part) {
    const Scores *s = context;
    const int64_t C = s->classes, some = TILE / C + 1;
    for (int64_t h = part->first; h < part->last; h += some)
        NAME(errors)((REAL *)s->t + h * C, (const REAL *)s->y + h, C, part->last - h < some ? part->last - h : some);
}

/* Samples whose coefficients are made at a time: TILE of these, at most. */
INLINE int64_t NAME(at_a_time)(const Model *m, int64_t most) { return most < TILE / m->classes ? most : TILE / m->classes; }

/* Of so many samples, from h on: coefficients, less those of the table, which is renewed or not. */
static void NAME(coefficients)(const Model *m, int64_t i, int64_t h, const REAL *const *a, int64_t some, REAL *coef) {
    const int64_t first = m->ptr[i], C = m->classes, *which = m->batch ? m->batch + i * m->B : NULL;
    const REAL *x = (const REAL *)m->x + i * C * m->d;
    REAL b[TILE];
    for (int64_t c = 0; c < C; c++) (m->places ? NAME(few_products) : NAME(products))(m, x + c * m->d, a, some, coef + c);
    if (!m->y) return;
    for (int64_t j = 0; j < some; j++) b[j] = ((const REAL *)m->y)[first + (which ? which[h + j] : h + j)];
    if (C > 1) NAME(errors)(coef, b, C, some);
    else NAME(slopes)(coef, b, m->loss == LOGISTIC, some);
    for (int64_t j = 0; m->table && j < some; j++) {
        REAL *entry = (REAL *)m->table + (first + (which ? which[h + j] : h + j)) * C;
        for (int64_t c = 0; c < C; c++, coef++) {
            const REAL new = *coef;
            *coef = new - entry[c];
            if (m->renew) entry[c] = new;
        }
    }
}

/* sum += Σ_j coef[j · classes] a_j[k..] of some columns, which stay in so many vectors. The last one may overlap, and adds the same there. */
INLINE void NAME(add)(REAL *sum, const REAL *const *a, int64_t k, int64_t columns, int64_t some, const REAL *coef, int64_t C, int vectors) {
    const int64_t last = columns - NAME(WIDTH);
    NAME(vector) s[BLOCK];
#define AT(v) ((v) + 1 < vectors ? (v) * NAME(WIDTH) : last)
#pragma GCC unroll 8
    for (int v = 0; v < vectors; v++) s[v] = LOAD(sum + AT(v));
    for (int64_t j = 0; j < some; j++)
#pragma GCC unroll 8
        for (int v = 0; v < vectors; v++) s[v] += coef[j * C] * LOAD(a[j] + k + AT(v));
#pragma GCC unroll 8
    for (int v = 0; v < vectors; v++) *(NAME(unaligned) *)(sum + AT(v)) = s[v];
#undef AT
}

/* sum[begin..end − 1] += Σ_j coef[j · classes] a_j, in their order. */
CLONES static void NAME(combine)(const Model *m, REAL *restrict sum, const REAL *const *a, int64_t some, const REAL *coef, int64_t begin,
                                 int64_t end) {
    const int64_t C = m->classes, most = BLOCK * NAME(WIDTH);
    if (m->places) {
        const int all = end - begin == m->d;
        for (int64_t j = 0; j < some; j++) {
            const uint32_t *restrict at = NAME(places)(m, a[j]);
            const REAL c = coef[j * C], *restrict row = a[j];
#pragma GCC unroll 4
            for (int64_t e = 0; e < m->width; e++)
                if (all || (at[e] >= begin && at[e] < end)) sum[at[e]] += c * row[e];
        }
        return;
    }
    if (end - begin < NAME(WIDTH)) {
        for (int64_t j = 0; j < some; j++)
            for (int64_t k = begin; k < end; k++) sum[k] += coef[j * C] * a[j][k];
        return;
    }
    for (int64_t k = begin, columns; k < end; k += columns) {
        columns = end - k <= most ? end - k : end - k < most + NAME(WIDTH) ? most - NAME(WIDTH) : most; /* what is left fills a vector */
        switch (ceil_div(columns, NAME(WIDTH))) {
#define CASE(n) case n: NAME(add)(sum + k, a, k, columns, some, coef, C, n); break;
        CASE(1) CASE(2) CASE(3) CASE(4) CASE(5) CASE(6) CASE(7) CASE(8)
#undef CASE
        }
    }
}
#undef LOAD

/* From the sum over samples to the estimate, columns begin..end − 1 of row r of (n · classes, d). */
CLONES static void NAME(finish)(const Model *m, int64_t r, int64_t begin, int64_t end) {
    const int64_t i = r / m->classes, size = m->ptr[i + 1] - m->ptr[i];
    const REAL counted = (REAL)(m->batch ? m->B : size), all = (REAL)size, l2 = (REAL)m->l2, *x = (const REAL *)m->x + r * m->d;
    REAL *restrict g = (REAL *)m->out + r * m->d, *restrict mean = m->mean ? (REAL *)m->mean + r * m->d : NULL;
    if (m->renew)
        for (int64_t k = begin; k < end; k++) {
            const REAL change = g[k], old = mean[k];
            mean[k] = old + change / all;
            g[k] = change / counted + old;
        }
    else if (mean)
        for (int64_t k = begin; k < end; k++) g[k] = g[k] / counted + mean[k];
    else
        for (int64_t k = begin; k < end; k++) g[k] /= counted;
    if (l2)
        for (int64_t k = begin; k < end; k++) g[k] += l2 * x[k];
}

/* Agents by themselves, with so many samples at a time that the second reading finds them in the first cache. */
static void NAME(agents)(void *context, const Part *part) {
    const Model *m = context;
    const int64_t d = m->d, C = m->classes, fit = NEAR / ((m->width + 1) * (int64_t)sizeof(REAL)) / AT_ONCE * AT_ONCE;
    const int64_t group = NAME(at_a_time)(m, fit < AT_ONCE ? AT_ONCE : fit);
    for (int64_t i = part->first; i < part->last; i++) {
        const int64_t count = m->batch ? m->B : m->ptr[i + 1] - m->ptr[i], start = m->batch ? i * m->B : m->ptr[i];
        REAL *out = m->out ? (REAL *)m->out + i * C * d : NULL;
        if (out) memset(out, 0, sizeof(REAL) * (size_t)(C * d));
        for (int64_t h = 0; h < count; h += group) {
            const int64_t some = count - h < group ? count - h : group;
            REAL room[TILE], *coef = m->coef ? (REAL *)m->coef + (start + h) * C : room;
            const REAL *a[TILE];
            NAME(find)(m, i, h, some, a);
            if (m->x) NAME(coefficients)(m, i, h, a, some, coef);
            for (int64_t c = 0; out && c < C; c++) NAME(combine)(m, out + c * d, a, some, coef + c, 0, d);
        }
        for (int64_t c = 0; m->x && out && c < C; c++) NAME(finish)(m, i * C + c, 0, d);
    }
}

/* Some samples of an agent, whose coefficients are kept; */
static void NAME(samples)(void *context, const Part *part) {
    const Model *m = context;
    const int64_t i = m->agent, start = m->batch ? i * m->B : m->ptr[i], group = NAME(at_a_time)(m, TILE);
    const REAL *a[TILE];
    for (int64_t h = part->first; h < part->last; h += group) {
        const int64_t some = part->last - h < group ? part->last - h : group;
        NAME(find)(m, i, h, some, a);
        NAME(coefficients)(m, i, h, a, some, (REAL *)m->coef + (start + h) * m->classes);
    }
}

/* and some columns of all its samples. */
static void NAME(columns)(void *context, const Part *part) {
    const Model *m = context;
    const int64_t i = m->agent, C = m->classes, count = m->batch ? m->B : m->ptr[i + 1] - m->ptr[i], start = m->batch ? i * m->B : m->ptr[i];
    const REAL *a[AT_ONCE];
    for (int64_t c = 0; c < C; c++) {
        REAL *out = (REAL *)m->out + (i * C + c) * m->d;
        memset(out + part->begin, 0, sizeof(REAL) * (size_t)(part->end - part->begin));
        for (int64_t h = 0; h < count; h += AT_ONCE) {
            const int64_t some = count - h < AT_ONCE ? count - h : AT_ONCE;
            NAME(find)(m, i, h, some, a);
            NAME(combine)(m, out, a, some, (REAL *)m->coef + (start + h) * C + c, part->begin, part->end);
        }
        if (m->x) NAME(finish)(m, i * C + c, part->begin, part->end);
    }
}

/* Each pair of entries once, then both triangles together. */
CLONES static void NAME(gram)(const void *X, const uint32_t *restrict at, const void *weights, int64_t S, int64_t width, void *sums, int64_t d) {
    const REAL *restrict a = X, *restrict w = weights;
    REAL *restrict out = sums;
    memset(out, 0, sizeof(REAL) * (size_t)(d * d));
    for (int64_t h = 0; h < S; h++, a += width, at += width)
        for (int64_t e = 0; e < width; e++)
            for (int64_t f = 0; f <= e; f++) out[at[e] * d + at[f]] += w[h] * a[e] * a[f];
    for (int64_t i = 0; i < d; i++)
        for (int64_t j = 0; j < i; j++) out[i * d + j] = out[j * d + i] = out[i * d + j] + out[j * d + i];
}

/* `losses` at the points from `first` on, which fill so many vectors. A whole BLOCK of them stays in registers.
 * log(1 + e) of samples that weigh the same is the logarithm of a product, which 64 factors up to 2 do not overflow. */
INLINE void NAME(some_losses)(const Losses *s, int64_t first, int64_t vectors) {
    enum { MOST = BLOCK * NAME(WIDTH) };
    const int64_t points = vectors * NAME(WIDTH), K = s->K, width = s->width;
    const REAL *y = s->y, *w = s->w, *from = (const REAL *)s->points + first;
    REAL *losses = (REAL *)s->losses + first, *restrict to = (REAL *)s->gradients + first;
    double product[MOST], sum[MOST] = {0};
    for (int64_t k = 0; k < points; k++) product[k] = 1;
    for (int64_t h = 0, factors = 0; h < s->S; h++) {
        const REAL *a = (const REAL *)s->X + h * width;
        const uint32_t *at = s->places + h * width;
        const double b = (double)y[h], weight = (double)w[h];
        NAME(vector) all[BLOCK];
        REAL t[MOST];
        for (int v = 0; v < vectors; v++) all[v] = (NAME(vector)){0};
        for (int64_t e = 0; e < width; e++)
            for (int v = 0; v < vectors; v++) all[v] += a[e] * ((const NAME(unaligned) *)(from + at[e] * K))[v];
        for (int v = 0; v < vectors; v++) ((NAME(unaligned) *)t)[v] = all[v];
        for (int64_t k = 0; k < points; k++) {
            const double margin = b * (double)t[k], e = exponential(-fabs(margin)), one = 1 + e;
            product[k] *= one;
            sum[k] += margin < 0 ? -margin : 0;
            t[k] = (REAL)(-weight * b * ((margin < 0 ? 1 : e) / one));
        }
        for (int v = 0; v < vectors; v++) all[v] = ((NAME(unaligned) *)t)[v];
        for (int64_t e = 0; e < width; e++) {
            NAME(unaligned) *row = (NAME(unaligned) *)(to + at[e] * K);
            const REAL entry = a[e];
            for (int v = 0; v < vectors; v++) row[v] += entry * all[v];
        }
        if (++factors < 64 && h + 1 < s->S && w[h + 1] == w[h]) continue;
        for (int64_t k = 0; k < points; k++) {
            losses[k] += (REAL)(weight * (sum[k] + log(product[k])));
            product[k] = 1, sum[k] = 0;
        }
        factors = 0;
    }
}

CLONES static void NAME(losses)(const Losses *s) {
    int64_t first = 0;
    for (; first + BLOCK * NAME(WIDTH) <= s->K; first += BLOCK * NAME(WIDTH)) NAME(some_losses)(s, first, BLOCK);
    if (first < s->K) NAME(some_losses)(s, first, (s->K - first) / NAME(WIDTH));
}

#endif
