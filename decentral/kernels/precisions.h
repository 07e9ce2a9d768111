/* Include the file SOURCE twice, with REAL = float and double. BITS is the integer of the same size. */
#define REAL float
#define BITS int32_t
#define SUFFIX f32
#define BY_PRECISION(for_float, for_double) for_float
#include SOURCE
#undef REAL
#undef BITS
#undef SUFFIX
#undef BY_PRECISION

#define REAL double
#define BITS int64_t
#define SUFFIX f64
#define BY_PRECISION(for_float, for_double) for_double
#include SOURCE
#undef REAL
#undef BITS
#undef SUFFIX
#undef BY_PRECISION
#undef SOURCE
