/* Part of dense.c: gradients of linear models.
 * Several samples are processed at a time, each with the arithmetic that it would have alone. */
#ifndef REAL

enum { AT_ONCE = 8, BLOCK = 8, NEAR = 24 << 10 }; /* samples, vectors at once; NEAR: bytes of most of a first cache */
enum { SQUARES, LOGISTIC };

/* Samples X (S, d) of n agents, of all of them or of batches (n, B); what is not there is NULL. A sample has one coefficient, or one for
 * each class: x, mean and out are (n, classes, d), y are then numbers of classes.
 * With `places` (S, width), X (S, width) has only the entries at these columns; the others are zero. */
typedef struct {
    const void *X, *x, *y; /* without x the coefficients are there; without y they are the products */
    const int64_t *ptr, *batch;
    const uint32_t *places;
    int64_t S, n, d, B, width, classes, loss; /* loss: SQUARES, LOGISTIC, or of the softmax of so many classes */
    int renew, free_intercept; /* free_intercept: l2 leaves out the last column */
    double l2;
    void *table, *mean, *coef, *out;
    int64_t agent; /* that all threads share */
} Model;

typedef struct {
    void *t;
    const void *y;
    int64_t classes;
} Scores;

#define SOURCE "dense_gradients.h"
#include "precisions.h"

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
    TAKE(MODEL, IN(m.x, &m.n, &columns), IN(m.y, &m.S), IN(m.loss), IN(m.l2), IN(m.free_intercept), MAYBE_OUT(m.table, &kept),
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

#else /* --- for REAL = float and double ---------------------------------------------------------------------------- */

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
    if (m->free_intercept && end == m->d) end--;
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

#endif
