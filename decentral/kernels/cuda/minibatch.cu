/* The gradient estimate of a linear model on a minibatch: see gpu/minibatch.py.
 *
 *   coefficients   the coefficients of each draw, and their change against the table
 *   chunks         only for a large batch: the sums over each chunk of draws
 *   finish         the estimate, and the new table and mean
 *
 * A draw is an entry of samples (n, batch), which holds rows of X (S, features). Each agent's draws are sorted, so that the
 * repetitions of a sample are adjacent. A model has d = outputs * features entries. The order of every sum depends only on the
 * batch size and the shape of a model.
 */
#include "tile.cuh"

enum Loss { SQUARES = 0, LOGISTIC = 1, SOFTMAX = 2 };

/* The function of exponential.h, which needs no float32 instruction. */
INLINE double exponential(double t) {
    if (t != t) return t;
    t = t > 708 ? 708 : t < -708 ? -708 : t;
    const double shifted = t * 0x1.71547652b82fep0 + 0x1.8p52, n = shifted - 0x1.8p52;
    const double r = (t - n * 0x1.62e42feep-1) - n * 0x1.a39ef35793c76p-33;
    double p = 1. / 6227020800;
    p = p * r + 1. / 479001600, p = p * r + 1. / 39916800, p = p * r + 1. / 3628800, p = p * r + 1. / 362880;
    p = p * r + 1. / 40320, p = p * r + 1. / 5040, p = p * r + 1. / 720, p = p * r + 1. / 120;
    p = p * r + 1. / 24, p = p * r + 1. / 6, p = p * r + 1. / 2, p = p * r + 1, p = p * r + 1;
    return __longlong_as_double((i64)((u64)__double_as_longlong(p) + ((u64)__double_as_longlong(shifted) << 52)));
}

/* Replaces logits by their probabilities. One warp calls it, and a lane touches every 32nd class. */
INLINE void softmax(double *logits, i64 classes) {
    double largest = -0x1.fffffffffffffp1023, sum = 0;
    for (i64 c = lane_of(); c < classes; c += LANES)
        if (logits[c] > largest) largest = logits[c];
    largest = warp_max(largest);
    for (i64 c = lane_of(); c < classes; c += LANES) {
        logits[c] = exponential(logits[c] - largest);
        sum += logits[c];
    }
    sum = warp_sum(sum);
    for (i64 c = lane_of(); c < classes; c += LANES) logits[c] /= sum;
}

/* The derivative of a sample's loss in output c. `value` is that output, or for softmax its probability. */
INLINE double slope_of(int loss, double value, double target, i64 c) {
    if (loss == SQUARES) return value - target;
    if (loss == LOGISTIC) return -target / (1 + exponential(target * value));
    return (double)c == target ? value - 1 : value;
}

/* Writes fresh and change (n, batch, outputs). A thread block serves one draw. Its warps share the products of each tile of the
 * features with each output, which go to the scratch array products (n, batch, tiles, outputs). table may be null. */
template <typename Real>
__global__ void __launch_bounds__(1024, 1)
    minibatch_coefficients(const Real *X, const Real *targets, const i64 *samples, const Real *x, const Real *table,
                           double *products, Real *fresh, Real *change, i64 batch, i64 features, i64 outputs, int loss) {
    const i64 draw = blockIdx.x, sample = samples[draw], tiles = ceil_div(features, TILE);
    X += sample * features;
    x += draw / batch * outputs * features;
    products += draw * tiles * outputs;
    for (i64 task = warp_of(); task < tiles * outputs; task += blockDim.x / LANES) {
        const i64 first = task / outputs * TILE;
        const Real *model = x + task % outputs * features;
        const int length = least(TILE, features - first);
        Real own = 0;
        for (int e = lane_of(); e < length; e += LANES) own = add(own, mul(X[first + e], model[first + e]));
        const double sum = warp_sum(convert<double>(own));
        if (lane_of() == 0) products[task] = sum;
    }
    __syncthreads();
    if (warp_of()) return;

    for (i64 c = lane_of(); c < outputs; c += LANES) {
        double sum = 0;
        for (i64 tile = 0; tile < tiles; tile++) sum += products[tile * outputs + c];
        products[c] = sum;
    }
    if (loss == SOFTMAX) softmax(products, outputs);
    const double target = convert<double>(targets[sample]);
    for (i64 c = lane_of(); c < outputs; c += LANES) {
        const Real coefficient = convert<Real>(slope_of(loss, products[c], target, c));
        fresh[draw * outputs + c] = coefficient;
        change[draw * outputs + c] = table ? sub(coefficient, table[sample * outputs + c]) : coefficient;
    }
}

/* Sums of one entry of the gradients' changes: over all draws with their weights, and over the distinct samples. */
template <typename Real> struct Changes {
    Real weighted, distinct;
};

template <typename Real> struct Minibatch {
    const Real *X;
    const i64 *samples;
    const Real *weights, *change; /* weights (n, batch), or null for ones */
    i64 batch, features, outputs;

    INLINE bool is_repetition(i64 agent, i64 draw) const { return draw > agent * batch && samples[draw] == samples[draw - 1]; }

    /* Over the agent's draws first .. first + count − 1. */
    INLINE Changes<Real> sum(i64 agent, i64 entry, i64 first, int count) const {
        const i64 output = entry / features, feature = entry - output * features;
        Changes<Real> sums = {0, 0};
        for (int i = 0; i < count; i++) {
            const i64 draw = agent * batch + first + i;
            const Real term = mul(change[draw * outputs + output], X[samples[draw] * features + feature]);
            sums.weighted = add(sums.weighted, weights ? mul(weights[draw], term) : term);
            if (!is_repetition(agent, draw)) sums.distinct = add(sums.distinct, term);
        }
        return sums;
    }
};

/* Writes partial (n, chunks, d), the sums over `chunk` draws each. A thread owns one of them. */
template <typename Real>
KERNEL minibatch_chunks(const Real *X, const i64 *samples, const Real *weights, const Real *change, Changes<Real> *partial, i64 n,
                        i64 batch, i64 features, i64 outputs, i64 chunks, i64 chunk) {
    const Minibatch<Real> draws = {X, samples, weights, change, batch, features, outputs};
    const i64 t = (i64)blockIdx.x * THREADS + threadIdx.x, d = outputs * features;
    const i64 agent = t / d / chunks, first = t / d % chunks * chunk;
    if (agent < n) partial[t] = draws.sum(agent, t % d, first, least(chunk, batch - first));
}

/* Writes out (n, d). With `renew`, it also updates table and mean. A thread owns one entry of out and one of fresh.
 * partial is null for a batch of one chunk, and mean may be null. counts (n,) has the number of each agent's samples.
 * With `free_intercept`, l2 leaves out the last feature. */
template <typename Real>
KERNEL minibatch_finish(const Real *X, const i64 *samples, const Real *weights, const Real *change, const Changes<Real> *partial,
                        i64 n, i64 batch, i64 features, i64 outputs, i64 chunks, const Real *fresh, const Real *counts,
                        const Real *x, Real l2, int free_intercept, Real *table, Real *mean, int renew, Real *out) {
    const Minibatch<Real> draws = {X, samples, weights, change, batch, features, outputs};
    const i64 t = (i64)blockIdx.x * THREADS + threadIdx.x, d = outputs * features, draw = t / outputs;
    if (renew && draw < n * batch && !draws.is_repetition(draw / batch, draw))
        table[samples[draw] * outputs + t % outputs] = fresh[t];

    const i64 agent = t / d, entry = t - agent * d;
    if (agent >= n) return;
    Changes<Real> sums = {0, 0};
    if (partial) {
        for (i64 i = agent * chunks; i < (agent + 1) * chunks; i++) {
            sums.weighted = add(sums.weighted, partial[i * d + entry].weighted);
            sums.distinct = add(sums.distinct, partial[i * d + entry].distinct);
        }
    } else {
        sums = draws.sum(agent, entry, 0, (int)batch);
    }
    Real estimate = divide(sums.weighted, (Real)batch);
    if (mean) estimate = add(estimate, mean[t]);
    if (free_intercept && entry % features == features - 1) l2 = 0;
    out[t] = add(estimate, mul(l2, x[t]));
    if (renew) mean[t] = add(mean[t], divide(sums.distinct, counts[agent]));
}
