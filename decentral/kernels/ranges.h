/* Copies between a row and many vectors that are given by their addresses. `AddressTable` in torch/rows.py makes the table,
 * and answers for the addresses. The columns are checked here.
 *
 * training.c includes this file once for each REAL, and then without one for the functions of Python.
 */
#ifndef DECENTRAL_RANGE
#define DECENTRAL_RANGE
typedef struct {
    int64_t address, stride, column, size; /* the last three in entries */
} Range;

#define FMA BY_PRECISION(fmaf, fma)
#ifdef HAVE_AVX2
#define FUSING_CLONES __attribute__((target_clones("default", "fma")))
#else
#define FUSING_CLONES
#endif
#endif

#ifdef REAL

/* The ranges must ascend. The gaps between them become zero. */
static void NAME(read_ranges)(const Range *ranges, int64_t count, void *out, int64_t width) {
    REAL *row = out;
    int64_t end = 0;
    for (const Range *r = ranges; r < ranges + count; r++) {
        const REAL *vector = (const REAL *)(intptr_t)r->address;
        for (; end < r->column; end++) row[end] = 0;
        if (r->stride == 1) memcpy(row + r->column, vector, (size_t)r->size * sizeof(REAL));
        else
            for (int64_t i = 0; i < r->size; i++) row[r->column + i] = vector[i * r->stride];
        end = r->column + r->size;
    }
    for (; end < width; end++) row[end] = 0;
}

static void NAME(write_ranges)(const Range *ranges, int64_t count, const void *from) {
    const REAL *row = from;
    for (const Range *r = ranges; r < ranges + count; r++) {
        REAL *vector = (REAL *)(intptr_t)r->address;
        if (r->stride == 1) memcpy(vector, row + r->column, (size_t)r->size * sizeof(REAL));
        else
            for (int64_t i = 0; i < r->size; i++) vector[i * r->stride] = row[r->column + i];
    }
}

/* It rounds once, as PyTorch's `add_` with `alpha` does on a processor that can. */
FUSING_CLONES static void NAME(add_ranges)(const Range *ranges, int64_t count, const void *from, const double *factors) {
    for (int64_t k = 0; k < count; k++) {
        const Range r = ranges[k];
        const REAL *terms = (const REAL *)from + r.column, factor = (REAL)factors[k];
        REAL *vector = (REAL *)(intptr_t)r.address;
        if (r.stride == 1)
            for (int64_t i = 0; i < r.size; i++) vector[i] = FMA(terms[i], factor, vector[i]);
        else
            for (int64_t i = 0; i < r.size; i++) vector[i * r.stride] = FMA(terms[i], factor, vector[i * r.stride]);
    }
}

#else

static int ranges_fit(const Range *ranges, int64_t count, int64_t width) {
    for (const Range *r = ranges; r < ranges + count; r++)
        if (r->size < 0 || r->column < 0 || r->column > width - r->size) return 0;
    return 1;
}

FUNCTION(read_ranges) {
    const Range *ranges;
    void *row;
    int64_t count = ANY, four = 4, width = ANY;
    TAKE(ARGUMENT('q', 0, ranges, &count, &four), OUT(row, &width));
    NEED(ranges_fit(ranges, count, width), "a range lies outside the row");
    Py_BEGIN_ALLOW_THREADS;
    OF_REAL(read_ranges)(ranges, count, row, width);
    Py_END_ALLOW_THREADS;
    return done(call, none());
}

FUNCTION(write_ranges) {
    const Range *ranges;
    const void *row;
    int64_t count = ANY, four = 4, width = ANY;
    TAKE(ARGUMENT('q', 0, ranges, &count, &four), IN(row, &width));
    NEED(ranges_fit(ranges, count, width), "a range lies outside the row");
    Py_BEGIN_ALLOW_THREADS;
    OF_REAL(write_ranges)(ranges, count, row);
    Py_END_ALLOW_THREADS;
    return done(call, none());
}

FUNCTION(add_ranges) {
    const Range *ranges;
    const void *row;
    const double *factors;
    int64_t count = ANY, four = 4, width = ANY;
    TAKE(ARGUMENT('q', 0, ranges, &count, &four), IN(row, &width), ARGUMENT('d', 0, factors, &count));
    NEED(ranges_fit(ranges, count, width), "a range lies outside the row");
    Py_BEGIN_ALLOW_THREADS;
    OF_REAL(add_ranges)(ranges, count, row, factors);
    Py_END_ALLOW_THREADS;
    return done(call, none());
}

#endif
