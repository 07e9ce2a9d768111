/* The passes of the primal-dual method. primal_dual.py defines them and describes their arguments.
 *
 * The elementwise operations are those of the NumPy code, in its order; only the sums over a block are ordered differently.
 * A "block" here is BLOCK consecutive entries that share a gain, not a block of threads. Optional arrays may be null.
 */
#include "tile.cuh"

enum { BLOCK = 256, PER_LANE = BLOCK / LANES };

/* As np.minimum: NaN if either is NaN. */
template <typename Real> INLINE Real minimum(Real a, Real b) { return less(a, b) || !equal(a, a) ? a : b; }

/* The mean of a block from the sums of its lanes. The whole warp must call it. */
template <typename Real> INLINE Real block_mean(Real sum, i64 block, i64 n) {
    return divide(convert<Real>(warp_sum(convert<double>(sum))), (Real)least(BLOCK, n - block * BLOCK));
}

/* The whole warp must call it. rest1 = 1 − beta1, rest2 = 1 − beta2, shift = (1 − beta1) / beta1. */
template <typename Real>
INLINE void correct_block(i64 block, Real *__restrict__ g, const Real *__restrict__ x, const Real *__restrict__ dual,
                          Real *__restrict__ moment, Real *raw, i64 n, Real beta1, Real rest1, Real beta2, Real rest2, Real shift,
                          Real unbias, Real shrink, Real sign, Real decay) {
    if (block * BLOCK >= n) return;
    Real squares = 0;
#pragma unroll
    for (int r = 0; r < PER_LANE; r++) {
        const i64 e = block * BLOCK + r * LANES + lane_of();
        if (e >= n) continue;
        const Real decayed = !equal(decay, (Real)0) ? mul(decay, x[e]) : (Real)0;
        const Real gradient = add(mul(sign, g[e]), decayed), own = add(gradient, dual[e]);
        Real h = own;
        squares = add(squares, mul(gradient, gradient));
        if (moment) {
            const Real m = divide(add(mul(beta1, moment[e]), mul(rest1, own)), unbias);
            h = add(m, mul(shrink, sub(own, m)));
            moment[e] = add(moment[e], mul(sub(own, h), shift));
        }
        g[e] = mul(sign, sub(h, decayed));
    }
    const Real mean = block_mean(squares, block, n);
    if (lane_of() == 0) raw[block] = add(mul(beta2, raw[block]), mul(rest2, mean));
}

/* One warp per block. */
template <typename Real>
KERNEL primal_dual_correct(Real *g, const Real *x, const Real *dual, Real *moment, Real *raw, i64 n, Real beta1, Real rest1,
                           Real beta2, Real rest2, Real shift, Real unbias, Real shrink, Real sign, Real decay) {
    const i64 block = (i64)blockIdx.x * WARPS + warp_of();
    correct_block<Real>(block, g, x, dual, moment, raw, n, beta1, rest1, beta2, rest2, shift, unbias, shrink, sign, decay);
}

/* The arrays of one tensor. `end` counts its blocks and those of all earlier tensors. */
template <typename Real> struct Corrected {
    Real *g, *x, *dual, *moment, *raw;
    i64 n, end;
};

/* One warp per block of `count` tensors. */
template <typename Real>
KERNEL primal_dual_correct_all(const Corrected<Real> *table, i64 count, Real beta1, Real rest1, Real beta2, Real rest2, Real shift,
                               Real unbias, Real shrink, Real sign, Real decay) {
    const i64 at = (i64)blockIdx.x * WARPS + warp_of();
    i64 low = 0, high = count - 1;
    while (low < high) {
        const i64 middle = (low + high) / 2;
        if (at < table[middle].end) high = middle;
        else low = middle + 1;
    }
    const Corrected<Real> t = table[low];
    const i64 block = at - (t.end - ceil_div(t.n, BLOCK));
    correct_block<Real>(block, t.g, t.x, t.dual, t.moment, t.raw, t.n, beta1, rest1, beta2, rest2, shift, unbias, shrink, sign, decay);
}

/* One warp per block. */
template <typename Real>
KERNEL primal_dual_gain(const Real *second, const Real *raw, float *out, const int *sizes, i64 n, Real a, Real b) {
    const i64 block = (i64)blockIdx.x * WARPS + warp_of();
    if (block * BLOCK >= n) return;
    if (sizes) n = least(n, block * BLOCK + sizes[block]);
    Real roots = 0;
#pragma unroll
    for (int r = 0; r < PER_LANE; r++) {
        const i64 e = block * BLOCK + r * LANES + lane_of();
        if (e < n) roots = add(roots, square_root(second[e]));
    }
    const Real mean = block_mean(roots, block, n);
    if (lane_of() == 0) out[block] = convert<float>(minimum(mul(a, mean), mul(b, square_root(raw[block]))));
}

/* --- Whole rows of several agents: inner_dual.py defines these kernels, and they give its bits ---------------------- */

/* The run that has entry e: its end, and its two numbers. */
INLINE const double *run_of(const double *runs, i64 count, i64 e) {
    i64 low = 0, high = count - 1;
    while (low < high) {
        const i64 middle = (low + high) / 2;
        if (less((double)e, runs[3 * middle])) high = middle;
        else low = middle + 1;
    }
    return runs + 3 * low;
}

/* The mean of a block, summed by halves. Lane l has the entries l, l + LANES, and so on. The whole warp must call it. */
template <typename Real> INLINE Real halved_mean(Real (&own)[PER_LANE], int size) {
#pragma unroll
    for (int half = PER_LANE / 2; half; half /= 2)
#pragma unroll
        for (int r = 0; r < half; r++) own[r] = add(own[r], own[r + half]);
    Real sum = own[0];
    for (int half = LANES / 2; half; half /= 2) sum = add(sum, __shfl_xor_sync(ALL, sum, half));
    return divide(sum, (Real)size);
}

/* One warp per block of a row. */
template <typename Real>
KERNEL primal_dual_inner_step(const Real *__restrict__ g, const Real *__restrict__ dual, const Real *__restrict__ penalty,
                              Real *__restrict__ x, Real *__restrict__ m, Real *__restrict__ v, Real *raw, Real *means,
                              const double *__restrict__ runs, i64 count, i64 rows, i64 d, double eta, double beta1, Real rest2,
                              Real unbias1, Real unbias2, Real epsilon, Real shrink) {
    const i64 blocks = ceil_div(d, BLOCK);
    i64 row, block;
    if (!own_tile(rows, blocks, &row, &block)) return;
    const int size = least(BLOCK, d - block * BLOCK);
    const i64 first = row * d + block * BLOCK;
    const Real rest1 = convert<Real>(sub(1.0, beta1));
    const double *run = run_of(runs, count, first);
    Real squares[PER_LANE], roots[PER_LANE];
#pragma unroll
    for (int r = 0; r < PER_LANE; r++) {
        squares[r] = roots[r] = 0;
        if (r * LANES + lane_of() >= size) continue;
        const i64 e = first + r * LANES + lane_of();
        while (at_most(run[0], (double)e)) run += 3;
        const double rate = mul(eta, run[1]);
        const Real correction = penalty ? add(dual[e], penalty[e]) : dual[e];
        if (!v) {
            m[e] = add(m[e], mul(rest1, sub(add(g[e], mul(convert<Real>(run[2]), x[e])), m[e])));
            x[e] = sub(x[e], mul(convert<Real>(divide(rate, sub(1.0, beta1))), add(m[e], correction)));
            continue;
        }
        m[e] = add(m[e], mul(rest1, sub(g[e], m[e])));
        const Real unbiased = mul(m[e], unbias1);
        const Real h = add(add(unbiased, mul(sub(g[e], unbiased), shrink)), correction);
        v[e] = add(v[e], mul(rest2, sub(mul(h, h), v[e])));
        roots[r] = square_root(mul(v[e], unbias2));
        squares[r] = mul(g[e], g[e]);
        const Real kept = convert<Real>(sub(1.0, mul(rate, run[2])));
        x[e] = sub(mul(x[e], kept), divide(mul(convert<Real>(rate), add(unbiased, correction)), add(roots[r], epsilon)));
    }
    if (!v) return;
    const Real mean_square = halved_mean(squares, size), mean_root = halved_mean(roots, size);
    if (lane_of() != 0) return;
    const i64 at = row * blocks + block;
    raw[at] = add(raw[at], mul(rest2, sub(mean_square, raw[at])));
    if (means) means[at] = mean_root;
}

enum { PER_WORD = 8, WORDS = BLOCK / PER_WORD, NEUTRAL = 11, LARGEST_CODE = 15, WHOLE_BLOCK = -1 }; /* see entry_gains.py */

template <typename Real> INLINE Real maximum(Real a, Real b) { return less(b, a) ? a : b; }
template <typename Real> INLINE Real absolute(Real a) { return less(a, (Real)0) ? negative(a) : a; }

template <typename Real> INLINE bool is_withdrawn(Real gain) { return equal(gain, convert<Real>(__uint_as_float(0x83800000u) /* −2⁻¹²⁰ */)); }

/* The code of an entry with the second moment v. `limit` is the root above which it is at least 1. */
template <typename Real> INLINE u32 code_of(Real v, Real unbias, Real limit) {
    const Real root = square_root(mul(v, unbias));
    if (equal(root, (Real)0)) return NEUTRAL;
    u32 code = 0;
    for (int c = 0; c < LARGEST_CODE; c++, limit = add(limit, limit)) code += less(limit, root);
    return code;
}

INLINE u32 stored_code(const u32 *words, i64 column) { return words[column / PER_WORD] >> 4 * (column % PER_WORD) & LARGEST_CODE; }

/* One thread per block of a row, for `count` blocks from `first` on. */
template <typename Real>
KERNEL primal_dual_inner_gains(const Real *__restrict__ known, const i64 *__restrict__ ptr, const i64 *__restrict__ head,
                               const Real *__restrict__ weights, const Real *__restrict__ v, const Real *__restrict__ means,
                               Real *__restrict__ gains, u32 *__restrict__ words, i64 rows, i64 d, i64 first, i64 count, i64 word,
                               Real unbias, Real relay, Real lowest_limit) {
    const i64 at = (i64)blockIdx.x * THREADS + threadIdx.x;
    if (at >= rows * count) return;
    const i64 row = at / count, block = first + at - row * count, blocks = ceil_div(d, BLOCK);
    for (i64 arc = ptr[row]; arc < ptr[row + 1]; arc++) {
        const Real relayed = mul(mul(relay, weights[arc]), absolute(known[head[arc] * blocks + block]));
        if (less(absolute(gains[at]), relayed) && !is_withdrawn(gains[at])) gains[at] = negative(relayed);
    }
    const Real *moments = v + row * d + block * BLOCK;
    const Real limit = mul(means[row * blocks + block], lowest_limit);
    const u32 size = least(BLOCK, d - block * BLOCK);
    if (word == WHOLE_BLOCK) {
        u32 total = 0;
        for (u32 i = 0; i < size; i++) total += code_of(moments[i], unbias, limit);
        words[at] = (total + size / 2) / size * 0x11111111u;
        return;
    }
    u32 codes = 0;
    for (int i = 0; i < PER_WORD; i++) {
        const i64 e = word * PER_WORD + i;
        codes |= code_of(e < size ? moments[e] : (Real)0, unbias, limit) << 4 * i;
    }
    words[at] = codes;
}

/* One thread per entry, for `width` columns from `begin` on. */
template <typename Real>
KERNEL primal_dual_inner_pull(const Real *__restrict__ known, const Real *__restrict__ gains, const i64 *__restrict__ ptr,
                              const i64 *__restrict__ head, const Real *__restrict__ weights, const Real *__restrict__ masses,
                              Real *__restrict__ dual, Real *__restrict__ b, Real *__restrict__ x, const u32 *__restrict__ exponents,
                              i64 rows, i64 d, i64 begin, i64 width, Real relay, Real mu, int admm) {
    const i64 at = (i64)blockIdx.x * THREADS + threadIdx.x;
    if (at >= rows * width) return;
    const i64 row = at / width, column = begin + at - row * width, e = row * d + column;
    const i64 block = column / BLOCK, blocks = ceil_div(d, BLOCK);
    Real change = 0, apart = 0;
    for (i64 arc = ptr[row]; arc < ptr[row + 1]; arc++) {
        const Real own_gain = gains[row * blocks + block], other_gain = gains[head[arc] * blocks + block];
        Real edge = minimum(own_gain, other_gain);
        if (exponents) {
            const Real share = mul(mul(relay, weights[arc]), masses ? masses[row] : (Real)1);
            edge = maximum(edge, mul(share, maximum(absolute(own_gain), absolute(other_gain))));
            if (is_withdrawn(own_gain) || is_withdrawn(other_gain)) edge = 0;
        }
        const Real difference = mul(sub(known[e], known[head[arc] * d + column]), weights[arc]);
        const Real mixed = admm && !equal(mu, (Real)0) ? mu : (Real)(!admm || equal(edge, (Real)0));
        if (exponents) {
            const u32 own = stored_code(exponents + row * blocks * WORDS, column);
            const u32 other = stored_code(exponents + head[arc] * blocks * WORDS, column);
            const float factor = __uint_as_float(((own + other + 1) / 2 + 127 - NEUTRAL) << 23); /* a power of two */
            edge = mul(edge, convert<Real>(factor));
        }
        change = add(change, mul(edge, difference));
        apart = add(apart, mul(mixed, difference));
    }
    if (masses) change = mul(change, masses[row]);
    dual[e] = add(dual[e], change);
    if (!admm) apart = add(apart, mul(mu, b[e]));
    b[e] = admm ? change : apart;
    x[e] = sub(x[e], apart);
}

/* One thread per entry. */
template <typename Real>
KERNEL primal_dual_blend_runs(Real *__restrict__ y, const Real *__restrict__ z, const double *__restrict__ runs, i64 count, i64 rows, i64 d) {
    const i64 e = (i64)blockIdx.x * THREADS + threadIdx.x;
    if (e >= rows * d) return;
    const double *run = run_of(runs, count, e % d);
    const Real scaled = mul(y[e], convert<Real>(run[1]));
    y[e] = equal(run[2], 0.0) ? scaled : add(scaled, mul(convert<Real>(run[2]), z[e]));
}
