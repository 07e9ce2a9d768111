/* A linear combination of rows, with the roundings of `state.blend`. A thread owns one entry. */
#include "tile.cuh"

/* out = (a y + b w) + c x[at], of shape (rows, d). x and at may be null, and factors (rows,) replaces c unless it is null.
 * A stride is the distance between the rows of an array, in entries. out may be y or w, or x if at is null. */
template <typename Real>
KERNEL blend(Real a, const Real *y, Real b, const Real *w, Real c, const Real *factors, const Real *x, const i64 *at, Real *out,
             i64 rows, i64 d, i64 y_stride, i64 w_stride, i64 x_stride, i64 out_stride) {
    const i64 t = (i64)blockIdx.x * THREADS + threadIdx.x, row = t / d, k = t - row * d;
    if (row >= rows) return;
    Real sum = add(mul(a, y[row * y_stride + k]), mul(b, w[row * w_stride + k]));
    if (x) {
        const i64 x_row = at ? at[row] : row;
        sum = add(sum, mul(factors ? factors[row] : c, x[x_row * x_stride + k]));
    }
    out[row * out_stride + k] = sum;
}
