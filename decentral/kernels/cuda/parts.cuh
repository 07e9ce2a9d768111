/* Rows that several thread blocks share, and kernels that pass over them more than once.
 *
 * A row is cut into `parts` consecutive parts, each for a thread block. A block has THREADS threads, or one warp if the row is at
 * most a TILE. Rows have fewer than 2^32 entries.
 *
 * A launch costs the host more time than most passes cost the device. So one launch has a block for each phase, row and part,
 * and a block waits until all blocks of the earlier phases have ended. The device may start blocks in any order, and holds only
 * some at a time. Each block therefore draws a ticket that tells it its work: those that it waits for have then started, and no
 * size of the grid can deadlock. A row of one part needs no tickets, and its block does all phases.
 */
#include "tile.cuh"

enum { DRAWN = 0, ENDED = 32, TICKET_WORDS = 64 }; /* The two counters are in different cache lines, and zero at the launch. */

/* The work of this thread block. All its threads call the constructor, `does` and `end`. */
struct Turn {
    u32 *tickets;
    u32 row, part, parts, phase;

    INLINE Turn(u32 *counters, u32 rows, u32 parts) : tickets(counters), row(blockIdx.x), part(0), parts(parts), phase(0) {
        if (!tickets) return;
        __shared__ u32 ticket;
        const u32 blocks = rows * parts;
        if (threadIdx.x == 0) {
            const u32 own = atomicAdd(tickets + DRAWN, 1u);
            while (*(volatile u32 *)(tickets + ENDED) < own - own % blocks) __nanosleep(100);
            __threadfence();
            ticket = own;
        }
        __syncthreads();
        phase = ticket / blocks;
        row = ticket % blocks / parts;
        part = ticket % parts;
    }
    INLINE bool does(u32 some_phase) const {
        if (!tickets) __syncthreads();
        return !tickets || phase == some_phase;
    }
    INLINE void end() const {
        if (!tickets) return;
        __syncthreads();
        if (threadIdx.x) return;
        __threadfence();
        atomicAdd(tickets + ENDED, 1u);
    }
    /* The number of this thread among those of its row, and their count. */
    INLINE u32 thread() const { return part * blockDim.x + threadIdx.x; }
    INLINE u32 threads() const { return parts * blockDim.x; }
};

struct Range {
    u32 first, count;
};

/* One of `parts` consecutive parts of 0 .. count − 1. Each begins at a multiple of LANES, and the last ones may be empty. */
INLINE Range part_of(u32 count, u32 part, u32 parts) {
    const u64 size = (u64)((count - 1) / (parts * LANES) + 1) * LANES, first = part * size;
    if (first >= count) return {count, 0};
    return {(u32)first, (u32)(size < count - first ? size : count - first)};
}

struct Sums {
    u32 before, all;
};

/* The sums of `own` over the earlier threads of the block, and over all. All of them call it. */
INLINE Sums block_sums(u32 own) {
    __shared__ u32 of_warps[WARPS];
    u32 through = own;
    for (int lanes = 1; lanes < LANES; lanes *= 2) {
        const u32 other = __shfl_sync(ALL, through, (lane_of() - lanes) & (LANES - 1));
        if (lane_of() >= lanes) through += other;
    }
    __syncthreads(); /* The last call has read its sums. */
    if (lane_of() == LANES - 1) of_warps[warp_of()] = through;
    __syncthreads();
    Sums sums = {through - own, 0};
#pragma unroll
    for (int warp = 0; warp < WARPS; warp++) {
        const u32 sum = warp * LANES < (int)blockDim.x ? of_warps[warp] : 0;
        if (warp < warp_of()) sums.before += sum;
        sums.all += sum;
    }
    return sums;
}

/* counts[0] + ... + counts[n − 1]. All threads of the block call it. */
INLINE u32 block_total(const u32 *counts, u32 n) {
    u32 own = 0;
    for (u32 i = threadIdx.x; i < n; i += blockDim.x) own += counts[i];
    return block_sums(own).all;
}

/* The consecutive entries of a row that one warp reads: those of v, or of v − u where u is not null. */
template <typename Real> struct Span {
    enum { BATCH = 64 / sizeof(Real) }; /* loads that a lane has under way */
    const Real *v, *u;
    Range range;

    INLINE Span(const Real *rows, const Real *minus, u32 d, const Turn &turn) {
        const u32 warps = blockDim.x / LANES;
        v = rows + (i64)turn.row * d;
        u = minus ? minus + (i64)turn.row * d : minus;
        range = part_of(d, turn.part * warps + warp_of(), turn.parts * warps);
    }
    INLINE Real at(u32 place) const { return u ? sub(v[place], u[place]) : v[place]; }

    /* x[r] = entry start + 32 r + lane of the span, or 0 beyond its end. */
    template <int COUNT> INLINE void load(u32 start, Real (&x)[COUNT]) const {
        const i64 first = (i64)range.first + start + lane_of();
        const int left = least((i64)range.count - start, COUNT * LANES) - lane_of();
#pragma unroll
        for (int r = 0; r < COUNT; r++) x[r] = LANES * r < left ? (v + first)[LANES * r] : (Real)0;
        if (!u) return;
#pragma unroll
        for (int r = 0; r < COUNT; r++) x[r] = sub(x[r], LANES * r < left ? (u + first)[LANES * r] : (Real)0);
    }

    /* The whole warp calls take(has, entry, place) for 32 entries at a time, in order. A lane beyond the end has none, and gets 0. */
    template <typename Take> INLINE void visit(Take take) const {
        for (u32 start = 0; start < range.count; start += BATCH * LANES) {
            Real x[BATCH];
            load(start, x);
#pragma unroll
            for (int r = 0; r < BATCH; r++) {
                const u32 e = start + LANES * r + lane_of();
                if (start + LANES * r < range.count) take(e < range.count, x[r], range.first + e);
            }
        }
    }
};
