/* Part of dense.c: logistic losses at many points, and Gram matrices. */
#ifndef REAL

/* Logistic losses of samples at K points (d, K), a multiple of WIDTH, and the sums of their gradients (d, K). The samples have weights
 * w, and few entries as in a `Model`. */
typedef struct {
    void *losses, *gradients;
    const void *y, *w, *X, *points;
    const uint32_t *places;
    int64_t S, K, d, width;
} Losses;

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

#define SOURCE "dense_losses.h"
#include "precisions.h"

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

#else /* --- for REAL = float and double ---------------------------------------------------------------------------- */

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
