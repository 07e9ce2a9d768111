/* Part of dense.c: random words and minibatches. */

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
