/* Part of dense.c: the largest magnitude of an array, and whether all its entries are finite. */
#ifndef REAL

/* Is all of v finite? Copied to `out` on the way, or not. */
typedef struct {
    const void *v;
    void *out;
    int64_t n, d;
    int bad;
} Check;

#define SOURCE "dense_finite.h"
#include "precisions.h"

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

#else /* --- for REAL = float and double ---------------------------------------------------------------------------- */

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

#endif
