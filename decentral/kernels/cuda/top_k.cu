/* The k entries of largest magnitude of every row of v, or of v − u where u is not null, in the order of their places. Ties go
 * to the smallest place. A row with an entry that is not finite is bad.
 *
 * Each kernel finds the k-th largest magnitude, counts what each warp keeps, writes the values, and codes the places.
 *
 *   top_k_short    up to TILE entries: a warp has the row in registers, and finds the threshold bit by bit
 *   top_k_middle   up to WARPS tiles: a thread block finds it by radix selection, DIGIT bits at a time
 *   top_k_long     the same in phases, with several blocks for a row
 *
 * The values of a row go to `values`, and the stream of its places to `payload + offset`. Their rows are `values_bytes` and
 * `row_bytes` apart.
 */
#include "places.cu"

enum { DIGIT = 11, BINS = 1 << DIGIT };

template <typename Real> struct alignas(2 * sizeof(Real)) Threshold {
    typedef typename Magnitude<Real>::type Bits;
    enum { DIGITS = (Magnitude<Real>::BITS + DIGIT - 1) / DIGIT };
    Bits key; /* the digits that are known, and then zeros */
    u32 rank; /* so many of the entries that begin with these digits are kept */

    /* The bits below the first `digits` digits. */
    static INLINE int rest(int digits) { return digits < DIGITS ? Magnitude<Real>::BITS - DIGIT * digits : 0; }

    /* Counts an entry in the bin of this digit, if its earlier digits are the key's. */
    INLINE void tally(u32 *bins, int digit, bool has, Real x) const {
        const Bits m = magnitude(x);
        if (has && (m ^ key) >> rest(digit) == 0) atomicAdd(bins + (u32)(m >> rest(digit + 1)) % BINS, 1u);
    }

    /* Takes this digit from its bins. Returns whether the whole bin is kept, so that no more digits are needed. All THREADS call it. */
    INLINE bool pick(const u32 *bins, int digit) {
        __shared__ u32 found, kept, size;
        constexpr int EACH = BINS / THREADS;
        const int highest = BINS - 1 - EACH * threadIdx.x;
        u32 counts[EACH], sum = 0;
#pragma unroll
        for (int i = 0; i < EACH; i++) sum += counts[i] = bins[highest - i];
        u32 above = block_sums(sum).before;
#pragma unroll
        for (int i = 0; i < EACH; i++) {
            if (above < rank && rank <= above + counts[i]) found = highest - i, kept = rank - above, size = counts[i];
            above += counts[i];
        }
        __syncthreads();
        key |= (Bits)found << rest(digit + 1);
        rank = kept;
        return kept == size;
    }
};

INLINE void clear_bins(u32 *bins) {
    for (int bin = threadIdx.x; bin < BINS; bin += THREADS) bins[bin] = 0;
    __syncthreads();
}

/* Numbers of entries above a threshold, and at it. */
struct Counts {
    u32 above, ties;
};

/* The counts of the entries that this warp visits. */
template <typename Real, typename Entries> INLINE Counts count_entries(const Entries &entries, const Threshold<Real> &threshold) {
    Counts own = {0, 0};
    entries.visit([&](bool has, Real x, u32) {
        own.above += has && magnitude(x) > threshold.key;
        own.ties += has && magnitude(x) == threshold.key;
    });
    return {warp_total(own.above), warp_total(own.ties)};
}

/* Writes the kept entries that this warp visits. `before` has the counts of the row's earlier entries. */
template <typename Real, typename Entries, typename Place>
INLINE void write_entries(const Entries &entries, const Threshold<Real> &threshold, Counts before, u8 *values, Place *places) {
    entries.visit([&](bool has, Real x, u32 place) {
        const u32 passed = __ballot_sync(ALL, has && magnitude(x) >= threshold.key);
        if (!passed) return;
        const bool is_above = has && magnitude(x) > threshold.key;
        const u32 above = __ballot_sync(ALL, is_above), ties = passed & ~above;
        const u32 earlier_ties = before.ties + lanes_before(ties);
        if (is_above || (ties >> lane_of() & 1 && earlier_ties < threshold.rank)) {
            const i64 to = before.above + lanes_before(above) + min(earlier_ties, threshold.rank);
            store_value(values + to * sizeof(Real), x);
            places[to] = (Place)place;
        }
        before.above += __popc(above);
        before.ties += __popc(ties);
    });
}

template <typename Real>
__global__ void __launch_bounds__(LANES)
    top_k_short(const Real *v, const Real *u, u8 *values, u8 *payload, int *bad, i64 values_bytes, i64 row_bytes, i64 offset, u32 d,
                u32 k, i64 highs, int low) {
    typedef typename Magnitude<Real>::type Bits;
    __shared__ u16 places[TILE];
    const Turn turn(nullptr, 0, 1);
    const Span<Real> span(v, u, d, turn);
    Real x[LANES];
    span.load(0, x);
    Bits keys[LANES], most = 0;
#pragma unroll
    for (int r = 0; r < LANES; r++) keys[r] = magnitude(x[r]), most = max(most, keys[r]);
    if (!finite(most)) bad[turn.row] = 1;

    const auto count_from = [&](Bits key) { /* The zeros beyond the row do not count, because the key is above 0. */
        u32 count = 0;
#pragma unroll
        for (int r = 0; r < LANES; r++) {
            if (r % 4 == 0 && LANES * r >= d) break;
            count += keys[r] >= key;
        }
        return warp_total(count);
    };
    Threshold<Real> threshold = {0, 0};
    for (Bits bit = (Bits)1 << (Magnitude<Real>::BITS - 1); bit; bit >>= 1) {
        const u32 count = count_from(threshold.key | bit);
        if (count >= k) threshold.key |= bit;
        if (count == k) break;
    }
    threshold.rank = k - count_from(threshold.key + 1);
    write_entries(span, threshold, {0, 0}, values + turn.row * values_bytes, places);
    __syncthreads();
    write_places(Code(k, highs, low), places, payload + turn.row * row_bytes + offset, threadIdx.x, LANES);
}

template <typename Real>
__global__ void __launch_bounds__(THREADS, 3)
    top_k_middle(const Real *v, const Real *u, u8 *values, u8 *payload, int *bad, i64 values_bytes, i64 row_bytes, i64 offset, u32 d,
                 u32 k, i64 highs, int low) {
    __shared__ u32 bins[BINS];
    __shared__ u16 places[WARPS * TILE];
    const Turn turn(nullptr, 0, 1);
    const Span<Real> span(v, u, d, turn);
    Threshold<Real> threshold = {0, k};
#pragma unroll 1
    for (int digit = 0; digit < Threshold<Real>::DIGITS; digit++) {
        clear_bins(bins);
        span.visit([&](bool has, Real x, u32) {
            threshold.tally(bins, digit, has, x);
            if (!finite(magnitude(x))) bad[turn.row] = 1;
        });
        __syncthreads();
        if (threshold.pick(bins, digit)) break;
    }
    const Counts own = count_entries(span, threshold);
    const bool is_last = lane_of() == LANES - 1; /* So all lanes of a warp get the sums of the earlier warps. */
    const Counts before = {block_sums(is_last ? own.above : 0).before, block_sums(is_last ? own.ties : 0).before};
    write_entries(span, threshold, before, values + turn.row * values_bytes, places);
    __syncthreads();
    write_places(Code(k, highs, low), places, payload + turn.row * row_bytes + offset, threadIdx.x, THREADS);
}

template <typename Real> struct alignas(2 * sizeof(Real)) Slot {
    Real value;
    u32 place;
};

/* The entries of a warp that may be kept: its slots, or its whole span where these are null. */
template <typename Real> struct Candidates {
    enum { BATCH = 4 };
    Span<Real> span;
    const Slot<Real> *slots;
    u32 count;

    template <typename Take> INLINE void visit(Take take) const {
        if (!slots) return span.visit(take);
        for (u32 start = 0; start < count; start += BATCH * LANES) {
            Slot<Real> batch[BATCH];
#pragma unroll
            for (int r = 0; r < BATCH; r++) batch[r] = slots[min(start + LANES * r + lane_of(), count - 1)];
#pragma unroll
            for (int r = 0; r < BATCH; r++)
                if (start + LANES * r < count) take(start + LANES * r + lane_of() < count, batch[r].value, batch[r].place);
        }
    }
};

/* There is a phase for each digit, and then one each to count, to write and to code.
 *
 * The first digits, which hold the exponent and three more bits, leave few candidates. The next phase copies those of each warp
 * to its `capacity` slots, so that v is read only twice, or three times in float64. A warp with more candidates reads its span
 * again in each phase. That costs time where large entries cluster or the threshold has many ties, but changes no result.
 *
 * `work` is zero. After the tickets it has `row_words` words for each row, a multiple of four: the slots of all warps, the
 * threshold after each digit, the bins of each digit, three counts for each warp, and the k places.
 */
template <typename Real>
__global__ void __launch_bounds__(THREADS, 4)
    top_k_long(const Real *v, const Real *u, u8 *values, u8 *payload, int *bad, i64 values_bytes, i64 row_bytes, i64 offset, u32 d,
               u32 k, i64 highs, int low, u32 rows, u32 parts, u32 capacity, i64 row_words, u32 *work) {
    constexpr u32 DIGITS = Threshold<Real>::DIGITS, FILTER = sizeof(Real) / 4, COUNT = DIGITS, WRITE = DIGITS + 1;
    __shared__ u32 own_bins[BINS];
    const Turn turn(work, rows, parts);
    const u32 phase = turn.phase, warps = parts * WARPS, warp = turn.part * WARPS + warp_of();
    Slot<Real> *slots = (Slot<Real> *)(work + TICKET_WORDS + turn.row * row_words);
    Threshold<Real> *thresholds = (Threshold<Real> *)(slots + (i64)warps * capacity);
    u32 *bins = (u32 *)(thresholds + DIGITS), *passed = bins + DIGITS * BINS;
    u32 *above = passed + warps, *ties = above + warps, *places = ties + warps;
    slots += (i64)warp * capacity;

    const u32 count = phase > FILTER ? passed[warp] : ALL;
    const Candidates<Real> candidates = {Span<Real>(v, u, d, turn), count <= capacity ? slots : nullptr, count};
    Threshold<Real> threshold = {0, k};
    if (0 < phase && phase <= DIGITS) { /* Each block picks the last digit for itself, which saves a phase. */
        if (phase > 1) threshold = thresholds[phase - 2];
        threshold.pick(bins + (phase - 1) * BINS, phase - 1);
        if (turn.thread() == 0) thresholds[phase - 1] = threshold;
    }

    if (phase < DIGITS) {
        clear_bins(own_bins);
        if (phase == FILTER) {
            u32 found = 0;
            candidates.span.visit([&](bool has, Real x, u32 place) {
                const bool passes = has && magnitude(x) >= threshold.key;
                const u32 passing = __ballot_sync(ALL, passes), to = found + lanes_before(passing);
                found += __popc(passing);
                if (!passes) return;
                if (to < capacity) slots[to] = {x, place};
                threshold.tally(own_bins, FILTER, true, x);
            });
            if (lane_of() == 0) passed[warp] = found;
        } else {
            candidates.visit([&](bool has, Real x, u32) { threshold.tally(own_bins, phase, has, x); });
        }
        __syncthreads();
        for (u32 bin = threadIdx.x; bin < BINS; bin += THREADS) {
            if (!own_bins[bin]) continue;
            atomicAdd(bins + phase * BINS + bin, own_bins[bin]);
            if (phase == 0 && !finite((typename Threshold<Real>::Bits)bin << threshold.rest(1))) bad[turn.row] = 1;
        }
    } else if (phase == COUNT) {
        const Counts own = count_entries(candidates, threshold);
        if (lane_of() == 0) above[warp] = own.above, ties[warp] = own.ties;
    } else if (phase == WRITE) {
        const u32 first = turn.part * WARPS;
        Counts before = {block_total(above, first), block_total(ties, first)};
        const bool is_earlier = lane_of() < warp_of();
        before.above += warp_total(is_earlier ? above[first + lane_of()] : 0);
        before.ties += warp_total(is_earlier ? ties[first + lane_of()] : 0);
        threshold = thresholds[DIGITS - 1];
        write_entries(candidates, threshold, before, values + turn.row * values_bytes, places);
    } else {
        write_places(Code(k, highs, low), places, payload + turn.row * row_bytes + offset, turn.thread(), turn.threads());
    }
    turn.end();
}
