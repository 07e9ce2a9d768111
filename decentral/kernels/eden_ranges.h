/* Part of eden.c: many ranges of a row in one call. Each has the bytes that `Eden` gives a row of its length.
 *
 * self_check/operations/eden_ranges.py has the definitions.
 */

enum { EXTRA_BITS = 3 }; /* as in compressors/eden.py */

/* A row of the table: the step of the range's key, its columns, and its bytes in the payload. */
typedef struct {
    int64_t number, begin, end, first_byte, end_byte;
} Range;

static const char WRONG_TABLE[] = "give 1 to 4 bits, and ranges within the row that have payloads of their size";

/* The quantizer of a range that is too short to rotate. */
static Grid short_grid(const Range *range, int64_t bits) {
    const int64_t d = range->end - range->begin, width = bits + EXTRA_BITS;
    return (Grid){.d = d, .block = d, .row_bytes = 4 + ceil_div(d * width, 8), .top = (1 << width) - 2, .width = width, .dithered = 1};
}

static int lay_out_range(Layout *layout, const Range *range, int64_t bits, char real) {
    return lay_out(layout, range->end - range->begin, bits, range->end_byte - range->first_byte, real);
}

static int is_table(const Range *ranges, int64_t count, int64_t d, int64_t row_bytes, int64_t bits) {
    if (bits < 1 || bits > 4) return 0;
    for (const Range *range = ranges; range < ranges + count; range++) {
        Layout layout;
        if (range->number >> 24 || range->begin < 0 || range->begin >= range->end || range->end > d) return 0;
        if (range->first_byte < 0 || range->first_byte >= range->end_byte || range->end_byte > row_bytes) return 0;
        if (range->end - range->begin >= SHORTEST) {
            if (!lay_out_range(&layout, range, bits, 'f')) return 0;
        } else if (range->end_byte - range->first_byte != short_grid(range, bits).row_bytes) {
            return 0;
        }
    }
    return 1;
}

/* Encode v − minus. Return the rows that must not be sent, or None. Bytes between the ranges stay as they are. */
FUNCTION(eden_encode_ranges) {
    Draws key = {.rows = ANY};
    const void *v, *minus;
    const int64_t *table;
    uint8_t *payload;
    int64_t bits, d = ANY, row_bytes = ANY, count = ANY, fields = sizeof(Range) / sizeof *table;
    TAKE(KEY, IN(v, &key.rows, &d), IN(minus, &key.rows, &d), OUT(payload, &key.rows, &row_bytes), IN(table, &count, &fields),
         IN(bits, NULL));
    const Range *ranges = (const Range *)table;
    NEED(set_key(&key) && is_table(ranges, count, d, row_bytes, bits), WRONG_TABLE);
    char *failed = PyMem_Calloc((size_t)key.rows + 1, 1);
    PyThreadState *own = unlock(key.rows * d);
    for (int64_t row = 0; failed && row < key.rows; row++) {
        for (const Range *range = ranges; range < ranges + count; range++) {
            const int64_t at = (row * d + range->begin) * call->size;
            const void *own_v = (const char *)v + at, *own_minus = (const char *)minus + at;
            uint8_t *own_payload = payload + row * row_bytes + range->first_byte;
            key.p.tag = (uint32_t)(key.tag >> 24 << 24 | range->number);
            if (range->end - range->begin < SHORTEST) {
                const Grid grid = short_grid(range, bits);
                Encoding job = {own_v, own_minus, own_payload, &grid, &key.p, key.ids + row, failed + row, 0};
                OF_REAL(encode_part)(&job, &(Part){.last = 1, .end = grid.d});
            } else {
                uint32_t seed;
                fill_words(&key.p, (uint32_t)key.ids[row], &seed, 1);
                Encode job = {.seeds = &seed, .v = own_v, .minus = own_minus, .payload = own_payload, .failed = failed + row};
                lay_out_range(&job.layout, range, bits, call->real);
                share_blocks(&job.layout, 1, encode, &job);
            }
        }
    }
    lock(own);
    return done(call, failures(failed, key.rows));
}

/* u ← u + step · q, for the decoded ranges q. Return whether all scales are valid. */
FUNCTION(eden_advance_ranges) {
    const uint8_t *payload;
    const int64_t *table;
    void *u;
    double step;
    int64_t bits, rows = ANY, d = ANY, row_bytes = ANY, count = ANY, fields = sizeof(Range) / sizeof *table;
    TAKE(IN(payload, &rows, &row_bytes), OUT(u, &rows, &d), IN(table, &count, &fields), IN(bits, NULL), IN(step, NULL));
    const Range *ranges = (const Range *)table;
    NEED(is_table(ranges, count, d, row_bytes, bits), WRONG_TABLE);
    int damaged = 0;
    PyThreadState *own = unlock(rows * d);
    for (int64_t row = 0; row < rows; row++) {
        for (const Range *range = ranges; range < ranges + count; range++) {
            void *own_u = (char *)u + (row * d + range->begin) * call->size;
            const uint8_t *own_payload = payload + row * row_bytes + range->first_byte;
            if (range->end - range->begin < SHORTEST) {
                const Grid grid = short_grid(range, bits);
                Decoding job = {.payload = own_payload, .u = own_u, .g = &grid, .gain = 1, .eta = step};
                OF_REAL(decode_part)(&job, &(Part){.last = 1, .end = grid.d});
                damaged |= job.bad;
            } else {
                Decode job = {.payload = own_payload, .u = own_u, .step = step};
                lay_out_range(&job.layout, range, bits, call->real);
                share_blocks(&job.layout, 1, decode, &job);
                damaged |= job.damaged;
            }
        }
    }
    lock(own);
    return done(call, PyBool_FromLong(!damaged));
}
