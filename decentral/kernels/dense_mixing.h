/* Part of dense.c: combinations of rows, and sums over a neighborhood.
 * Sums are in arc order, over chunks of columns that stay in the first cache. */
#ifndef REAL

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

#define SOURCE "dense_mixing.h"
#include "precisions.h"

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

#else /* --- for REAL = float and double ---------------------------------------------------------------------------- */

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

#endif
