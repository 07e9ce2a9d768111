/* All local steps of all agents in one launch: the dense case of steps.c, which has the equations.
 *
 * A thread block serves one agent. It draws the batches of several steps at once. In a step, the warps first share the products
 * of the samples with the outputs, and then the threads share the entries of the model.
 * The steps are computed in double precision. Their bits depend neither on the other agents nor on the number of threads.
 */
#include "minibatch.cu"

enum { DRAWS = 512 };   /* samples that are drawn at once, and the largest batch */
enum { NEARBY = 2304 }; /* an agent's numbers are in shared memory if they are at most so many */
enum { AHEAD = 3 };     /* steps between the request for a row and its use */
enum { REQUESTED = 8192, LINE = 128 }; /* bytes of a row that are requested, and of a line of the cache */

INLINE void prefetch(const void *address) {
#ifndef DECENTRAL_INTRINSICS
    asm volatile("prefetch.global.L1 [%0];" ::"l"(address));
#endif
}

/* The next batches of an agent, one after the other. */
struct Batches {
    u32 samples[DRAWS];     /* among the agent's own */
    bool is_repeated[DRAWS]; /* whether the batch has this sample earlier too */
};

/* Fills `is_repeated`. All threads of a block call it. */
INLINE void find_repetitions(Batches &drawn, int count, int batch) {
    __syncthreads();
    for (int i = threadIdx.x; i < count; i += blockDim.x) {
        bool found = false;
        for (int earlier = i - i % batch; earlier < i; earlier++) found |= drawn.samples[earlier] == drawn.samples[i];
        drawn.is_repeated[i] = found;
    }
    __syncthreads();
}

/* Draws count / batch batches as `sample_batches` does. All threads of a block call it, and `picks` is room for them.
 *
 * In Floyd's algorithm, draw e becomes first + e if its number is taken. It is taken if an earlier draw had the same number,
 * or if it is first + i for an earlier draw i that was taken. So each draw can follow that chain by itself. */
INLINE void draw_batches(Key key, u32 id, i64 population, const i64 *tickets, int count, int batch, Batches &picks, Batches &drawn) {
    const u32 first = (u32)(population - batch), first_tag = key.tag;
    for (int i = threadIdx.x; i < count; i += blockDim.x) {
        const int e = i % batch;
        u32 words[4];
        key.tag = first_tag + i / batch;
        philox(key, id, e / 4, words);
        const u32 word = e % 4 == 0 ? words[0] : e % 4 == 1 ? words[1] : e % 4 == 2 ? words[2] : words[3];
        picks.samples[i] = (u32)((u64)word * ((u64)first + e + 1) >> 32);
    }
    find_repetitions(picks, count, batch);
    for (int i = threadIdx.x; i < count; i += blockDim.x) {
        const int e = i % batch, begin = i - e;
        int link = e;
        while (!picks.is_repeated[begin + link] && picks.samples[begin + link] - first < (u32)link)
            link = (int)(picks.samples[begin + link] - first);
        const u32 pick = picks.is_repeated[begin + link] ? first + e : picks.samples[i];
        drawn.samples[i] = tickets ? (u32)tickets[pick] : pick;
        drawn.is_repeated[i] = false;
    }
    if (tickets) find_repetitions(drawn, count, batch);
}

template <typename Real> INLINE double first_drift(const Real *mean, double step_size, const Real *correction, double weight, int at) {
    return (mean ? step_size * convert<double>(mean[at]) : 0) + (correction ? weight * convert<double>(correction[at]) : 0);
}

/* The arguments are those of steps.c. An agent works on 2 d + 3 batch * outputs numbers. They are a row of `spilled` if that
 * is not null. */
template <typename Real>
__global__ void __launch_bounds__(512)
    local_steps(const Real *X, const Real *targets, const i64 *ptr, int features, int outputs, int loss, double l2,
                int free_intercept, const double *l2_by_feature, u64 seed, u32 round, u32 tag, const i64 *ids, int largest_batch,
                int steps, Real *x, const double *step_sizes, const Real *correction, double weight, Real *table, Real *mean,
                int renews, const i64 *tickets, const i64 *ticket_ptr, const Real *weights, double *spilled) {
    __shared__ double nearby[NEARBY];
    __shared__ Batches picks, drawn;
    const i64 agent = blockIdx.x, size = ptr[agent + 1] - ptr[agent];
    const int d = outputs * features, batch = least(size, largest_batch), warps = blockDim.x / LANES;
    const bool takes_all = size <= largest_batch;
    i64 population = size;
    if (takes_all) tickets = nullptr;
    if (tickets) {
        tickets += ticket_ptr[agent];
        population = ticket_ptr[agent + 1] - ticket_ptr[agent];
        weights += ptr[agent];
    }
    X += ptr[agent] * features;
    targets += ptr[agent];
    x += agent * d;
    if (correction) correction += agent * d;
    if (table) table += ptr[agent] * outputs;
    if (mean) mean += agent * d;

    double *v = spilled ? spilled + agent * (2 * d + 3 * largest_batch * outputs) : nearby, *drift = v + d;
    double *moves = drift + d, *slopes = moves + batch * outputs, *renewals = slopes + batch * outputs; /* (batch, outputs) */
    const double step_size = step_sizes[agent], move_factor = -step_size / batch, renewal_factor = step_size / (double)size;
    const int requested = least((i64)features * sizeof(Real) + LINE - 1, REQUESTED);
    for (int j = threadIdx.x; j < d; j += blockDim.x) {
        v[j] = convert<double>(x[j]);
        drift[j] = first_drift(mean, step_size, correction, weight, j);
    }

    for (int done = 0; done < steps; done += DRAWS / batch) {
        const int count = batch * min(steps - done, DRAWS / batch);
        if (takes_all) {
            for (int i = threadIdx.x; i < count; i += blockDim.x) drawn.samples[i] = i % batch, drawn.is_repeated[i] = false;
        } else {
            draw_batches({seed, round, tag + done}, (u32)ids[agent], population, tickets, count, batch, picks, drawn);
        }
        __syncthreads();

        for (int begin = 0; begin < count; begin += batch) {
            const u32 *samples = drawn.samples + begin;
            const bool *is_repeated = drawn.is_repeated + begin;
            for (int b = warp_of(); b < batch && begin + AHEAD * batch < count; b += warps) {
                const i64 sample = samples[AHEAD * batch + b];
                for (int at = LINE * lane_of(); at < requested; at += LINE * LANES)
                    prefetch((const char *)(X + sample * features) + min(at, features * (int)sizeof(Real) - 1));
                if (lane_of() == 0) prefetch(targets + sample);
                if (lane_of() == 1 && table) prefetch(table + sample * outputs);
                if (lane_of() == 2 && tickets) prefetch(weights + sample);
            }

            for (int task = warp_of(); task < batch * outputs; task += warps) {
                const int b = outputs == 1 ? task : task / outputs;
                const Real *row = X + (i64)samples[b] * features;
                const double *model = v + (task - b * outputs) * features;
                double own = 0;
#pragma unroll 4
                for (int j = lane_of(); j < features; j += LANES) own = mul_add(convert<double>(row[j]), model[j], own);
                const double product = warp_sum(own);
                if (lane_of() == 0) slopes[task] = product;
            }
            if (outputs > 1) __syncthreads(); /* Otherwise a lane reads its own product. */

            for (int b = warp_of(); b < batch; b += warps) {
                const i64 sample = samples[b];
                const double target = convert<double>(targets[sample]);
                const double factor = tickets ? move_factor * convert<double>(weights[sample]) : move_factor;
                if (loss == SOFTMAX) softmax(slopes + b * outputs, outputs);
                for (int c = lane_of(); c < outputs; c += LANES) {
                    const double old = table ? convert<double>(table[sample * outputs + c]) : 0;
                    const double slope = slope_of(loss, slopes[b * outputs + c], target, c);
                    moves[b * outputs + c] = factor * (slope - old);
                    slopes[b * outputs + c] = slope;
                    renewals[b * outputs + c] = is_repeated[b] ? 0 : convert<double>(convert<Real>(slope)) - old;
                }
            }
            __syncthreads();

            for (int task = threadIdx.x; task < batch * outputs && renews; task += blockDim.x) {
                const int b = outputs == 1 ? task : task / outputs;
                if (!is_repeated[b]) table[(i64)samples[b] * outputs + (task - b * outputs)] = convert<Real>(slopes[task]);
            }
            for (int j = threadIdx.x; j < d; j += blockDim.x) {
                const int c = outputs == 1 ? 0 : j / features, feature = j - c * features;
                double move = 0, renewal = 0;
#pragma unroll 4
                for (int b = 0; b < batch; b++) {
                    const double entry = convert<double>(X[(i64)samples[b] * features + feature]);
                    move = mul_add(moves[b * outputs + c], entry, move);
                    renewal = mul_add(renewals[b * outputs + c], entry, renewal);
                }
                double own_l2 = l2_by_feature ? l2_by_feature[feature] : l2;
                if (free_intercept && feature == features - 1) own_l2 = 0;
                v[j] = (v[j] - (step_size * own_l2 * v[j] + drift[j])) + move;
                if (renews) drift[j] += renewal_factor * renewal;
            }
            __syncthreads();
        }
    }

    for (int j = threadIdx.x; j < d; j += blockDim.x) {
        x[j] = convert<Real>(v[j]);
        if (!renews) continue;
        const double change = (drift[j] - first_drift(mean, step_size, correction, weight, j)) / step_size;
        mean[j] = add(mean[j], convert<Real>(change));
    }
}
