/* What the compiled kernels share: clones for wider vectors, the range of scales, checked arguments from Python. */
#ifndef DECENTRAL_BUFFERS_H
#define DECENTRAL_BUFFERS_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <math.h>
#include <stdint.h>
#include <string.h>

#if defined(__BYTE_ORDER__) && __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "messages are little-endian; NumPy serves this machine"
#endif

#define INLINE static inline __attribute__((always_inline))
#if defined(__GNUC__) && !defined(__clang__) && defined(__x86_64__) && defined(__GLIBC__) && !defined(DECENTRAL_NO_CLONES)
#define CLONES __attribute__((target_clones("default", "avx2", "avx512f")))
#define HAVE_AVX2 1
#define AVX2 __attribute__((target("avx2")))
#include <immintrin.h>
#else
#define CLONES
#endif

#define PASTE2(a, b) a##_##b
#define PASTE(a, b) PASTE2(a, b)
#define NAME(x) PASTE(x, SUFFIX)

enum { LANES = 32, TILE = 1024, MAX_BUFFERS = 16 };
static const float SMALLEST_SCALE = 0x1p-110f, LARGEST_SCALE = 0x1p126f;

/* Sums by pairs as a binary counter: after `done` terms, two that are over equally many become one; in the end all do. */
INLINE int add_by_pairs(double *partial, int depth, int64_t done) {
    for (; !(done & 1); done >>= 1, depth--) partial[depth - 2] += partial[depth - 1];
    return depth;
}

INLINE double add_rest(double *partial, int depth) {
    while (depth > 1) depth--, partial[depth - 1] += partial[depth];
    return depth ? partial[0] : 0.0;
}

INLINE int64_t ceil_div(int64_t a, int64_t b) { return (a + b - 1) / b; }

/* The smallest float at or above m in {0} or the range of scales; 0 where there is none. */
INLINE int scale_above(double m, float *scale) {
    float s = (float)m;
    uint32_t bits;
    memcpy(&bits, &s, 4);
    bits += (double)s < m; /* the next float, without a branch that would be mispredicted half of the time */
    memcpy(&s, &bits, 4);
    if (s > 0 && s < SMALLEST_SCALE) s = SMALLEST_SCALE;
    *scale = s;
    return s <= LARGEST_SCALE; /* false for NaN */
}

/* --- Arguments from Python ---------------------------------------------------------------------------------------------
 *
 * A function lists the variables that it takes. `take` checks each argument and puts it into its variable, whose C type says
 * what it must be: a number, a truth value (int), or an array, of which the variable points to the data. void * is float or
 * double, the same in all of a call. A size is ANY until the first array that has it.
 */
enum { ANY = -9, WRITTEN = 1, OPTIONAL = 2 };

typedef struct {
    char type, flags;
    const char *name;
    void *to;
    int64_t *sizes[2];
} Argument;

typedef struct {
    int count;
    char real;    /* f or d, once there was an r; */
    int64_t size; /* its bytes */
    Py_buffer b[MAX_BUFFERS];
} Call;

#define TYPE(name)                                                                                                     \
    _Generic((name), int64_t: 'n', uint64_t: 'u', double: 'x', int: 't', PyObject *: 'o', const void *: 'r', void *: 'r', \
             const int64_t *: 'q', int64_t *: 'q', const uint8_t *: 'B', uint8_t *: 'B')
#define ARGUMENT(type, flags, name, ...) {type, flags, #name, &(name), {__VA_ARGS__}}
#define IN(name, ...) ARGUMENT(TYPE(name), 0, name, __VA_ARGS__)
#define OUT(name, ...) ARGUMENT(TYPE(name), WRITTEN, name, __VA_ARGS__)
#define MAYBE(name, ...) ARGUMENT(TYPE(name), OPTIONAL, name, __VA_ARGS__) /* None: NULL */
#define MAYBE_OUT(name, ...) ARGUMENT(TYPE(name), WRITTEN | OPTIONAL, name, __VA_ARGS__)
#define ENDS(name, size) ARGUMENT('p', 0, name, size) /* int64, one more than `size` */
#define BYTES(name, rows, bytes) ARGUMENT('w', 0, name, rows, bytes) /* real rows, or the bytes of these */

/* The end of a call. */
static PyObject *done(Call *call, PyObject *result) {
    while (call->count) PyBuffer_Release(&call->b[--call->count]);
    return result;
}

static inline PyObject *none(void) { return Py_NewRef(Py_None); }

static inline int require(int truth, const char *what) {
    if (!truth && !PyErr_Occurred()) PyErr_SetString(PyExc_ValueError, what);
    return truth;
}

static int take_array(Call *call, PyObject *object, const Argument *a) {
    Py_buffer *b = &call->b[call->count];
    const int ndim = a->sizes[1] ? 2 : 1;
    if (PyObject_GetBuffer(object, b, PyBUF_C_CONTIGUOUS | PyBUF_FORMAT | (a->flags & WRITTEN ? PyBUF_WRITABLE : 0))) return 0;
    call->count++;
    char type = b->format[0] && !b->format[1] ? b->format[0] : 0;
    if (type == 'l' && sizeof(long) == 8) type = 'q';
    int fits = b->ndim == ndim;
    if (a->type == 'r' || (a->type == 'w' && type != 'B')) {
        if (!call->real && (type == 'f' || type == 'd')) call->real = type, call->size = b->itemsize;
        fits &= type && type == call->real;
    } else fits &= type == (a->type == 'p' ? 'q' : a->type == 'w' ? 'B' : a->type);
    for (int i = 0; fits && i < ndim; i++) {
        const int64_t size = a->type == 'p' ? b->shape[i] - 1 : a->type == 'w' && i ? b->shape[i] * b->itemsize : b->shape[i];
        if (*a->sizes[i] == ANY) *a->sizes[i] = size;
        fits = size >= 0 && size == *a->sizes[i];
    }
    if (!fits) PyErr_Format(PyExc_ValueError, "%s, an array of type %s and %d dimensions, does not fit", a->name, b->format, b->ndim);
    memcpy(a->to, &b->buf, sizeof b->buf);
    return fits;
}

static int take_other(PyObject *object, const Argument *a) {
    if (a->type == 'n') *(int64_t *)a->to = PyLong_AsLongLong(object);
    else if (a->type == 'u') *(uint64_t *)a->to = PyLong_AsUnsignedLongLong(object);
    else if (a->type == 'x') *(double *)a->to = PyFloat_AsDouble(object);
    else if (a->type == 't') *(int *)a->to = PyObject_IsTrue(object);
    else *(PyObject **)a->to = object;
    return !PyErr_Occurred();
}

static int take(Call *call, PyObject *const *args, Py_ssize_t nargs, const Argument *list, Py_ssize_t expected) {
    call->count = 0, call->real = 0;
    for (Py_ssize_t i = 0; i < expected || i < nargs; i++) {
        const Argument *a = &list[i];
        if (i >= expected || (i >= nargs && !(a->flags & OPTIONAL))) { /* optional ones at the end may be left out */
            PyErr_Format(PyExc_TypeError, "%zd arguments in place of %zd", nargs, expected);
            done(call, NULL);
            return 0;
        }
        if (a->flags & OPTIONAL && (i >= nargs || args[i] == Py_None)) memset(a->to, 0, sizeof(void *));
        else if (!(a->sizes[0] ? take_array(call, args[i], a) : take_other(args[i], a))) {
            done(call, NULL);
            return 0;
        }
    }
    return 1;
}

#define FUNCTION(name) static PyObject *name(PyObject *Py_UNUSED(self), PyObject *const *args, Py_ssize_t nargs)
#define METHOD(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
#define MODULE(name, doc) \
    static struct PyModuleDef module = {.m_base = PyModuleDef_HEAD_INIT, .m_name = name, .m_doc = doc, .m_size = -1, .m_methods = methods}
#define TAKE(...)                            \
    Call call[1];                            \
    const Argument wanted[] = {__VA_ARGS__}; \
    if (!take(call, args, nargs, wanted, sizeof wanted / sizeof *wanted)) return NULL
#define NEED(truth, what) \
    if (!require((truth), (what))) return done(call, NULL)
#define OF_REAL(function) (call->real == 'd' ? function##_f64 : function##_f32)

/* The list of the rows that failed, or None where none did; frees `failed`, which is NULL where there was no memory. */
static inline PyObject *failures(char *failed, int64_t rows) {
    if (!failed) return PyErr_NoMemory();
    PyObject *list = memchr(failed, 1, (size_t)rows) ? PyList_New(0) : none();
    for (int64_t i = 0; list && list != Py_None && i < rows; i++) {
        PyObject *number = failed[i] ? PyLong_FromLongLong(i) : NULL;
        if (failed[i] && (!number || PyList_Append(list, number))) Py_CLEAR(list);
        Py_XDECREF(number);
    }
    PyMem_Free(failed);
    return list;
}

#endif
