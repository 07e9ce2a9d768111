/* What the parts of dense.c share: the GIL, threads, checks of indices, and vector types. */
#ifndef REAL

enum { MUCH = 3 << 16, FAIR = 1 << 19, SOME = 1 << 20 }; /* entries that take 0.15 ms or more: to encode; of samples; to decode or add */
enum { FEW = 1 << 14 }; /* entries for which other threads of Python wait */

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

#define SOURCE "dense_shared.h"
#include "precisions.h"

#else /* --- for REAL = float and double ---------------------------------------------------------------------------- */

typedef REAL NAME(anywhere) __attribute__((aligned(1), may_alias)); /* in a message */
typedef BITS NAME(bits) __attribute__((aligned(1), may_alias));
enum { NAME(WIDTH) = 32 / sizeof(REAL) };
typedef REAL NAME(vector) __attribute__((vector_size(32)));
typedef REAL NAME(unaligned) __attribute__((vector_size(32), aligned(sizeof(REAL)), may_alias));

#endif
