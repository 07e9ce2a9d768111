/* Rand-k: k of d places by Floyd's algorithm, those of `sample_batches` (random.py), all of its steps at once.
 *
 * Step e draws t_e, uniform in 0..b + e with b = d − k, and takes it, or its own place b + e where t_e was taken before. It was
 * taken if an earlier step drew it too, or if it is the own place b + f of an earlier step f that took that. So
 *
 *     own(e)  =  t_e = b + e   or   an earlier step drew t_e   or   t_e = b + f and own(f)
 *
 * and a thread follows the steps e, f, ... until it knows. A draw is an own place with probability below k/d, and uniform
 * among the earlier ones: two steps on average for k = d/2, about ln k for k = d.
 *
 * The row is cut into at most k buckets of 2^shift places. Each has a list of the steps that drew a place in it, and one of the
 * steps that took one. The first tells who drew a place first, and the second sorts the places. A list has one or two steps on
 * average, and the memory is proportional to k.
 */
#include "places.cu"

namespace rand_k {

enum Phase { DRAW, TAKE, COUNT, VISIT, CODE };
enum { SEED_BYTES = 4, TAG = 1 << 24 }; /* The key of the draws is that of `RandK._draw`. */

struct alignas(8) Node {
    u32 place, next;
};

/* A head, and a node's `next`, is a step plus 1, or 0 at the end of the list. The order within a list is arbitrary. */
struct Lists {
    Node *nodes;
    u32 *heads;
    int shift;

    INLINE void add(u32 step, u32 place) const { nodes[step] = {place, atomicExch(heads + (place >> shift), step + 1)}; }

    template <typename Take> INLINE void visit(u32 head, Take take) const {
        while (head) {
            const Node node = nodes[head - 1];
            take(head - 1, node.place);
            head = node.next;
        }
    }
    INLINE u32 length(u32 head) const {
        u32 count = 0;
        visit(head, [&](u32, u32) { count++; });
        return count;
    }
    INLINE bool has_before(u32 step, u32 place) const {
        bool found = false;
        visit(heads[place >> shift], [&](u32 other, u32 its_place) { found |= its_place == place && other < step; });
        return found;
    }
};

/* The place that step e takes. */
INLINE u32 place_of(const Lists &drawn, u32 b, u32 e) {
    const u32 place = drawn.nodes[e].place;
    for (u32 f = e, at = place;; f = at - b, at = drawn.nodes[f].place) {
        if (at == b + f || drawn.has_before(f, at)) return b + e;
        if (at < b) return place;
    }
}

/* Calls take(i, place) for the i-th smallest place of the row, in the phase VISIT. All threads of the block call it.
 *
 * `work` has an even number of words: two arrays of k nodes, two of heads, and a count for each part. It must be zero if there
 * are tickets. From VISIT on, its first k words are free. */
template <typename Take> INLINE void draw(const Turn &turn, u32 seed, u32 d, u32 k, int shift, u32 *work, Take take) {
    const u32 buckets = ((d - 1) >> shift) + 1, b = d - k;
    u32 *heads = work + 4 * (i64)k, *counts = heads + 2 * (i64)buckets;
    const Lists drawn = {(Node *)work, heads, shift}, taken = {(Node *)work + k, heads + buckets, shift};
    const Range own = part_of(buckets, turn.part, turn.parts);
    if (!turn.tickets)
        for (u32 i = threadIdx.x; i < 2 * buckets; i += blockDim.x) heads[i] = 0;
    if (turn.does(DRAW))
        for (i64 e = turn.thread(); e < k; e += turn.threads())
            drawn.add((u32)e, (u32)((u64)random_word(Key{0, 0, TAG}, seed, (u32)e) * (u64)(b + e + 1) >> 32));
    if (turn.does(TAKE))
        for (i64 e = turn.thread(); e < k; e += turn.threads()) taken.add((u32)e, place_of(drawn, b, (u32)e));
    if (turn.tickets && turn.does(COUNT)) {
        u32 count = 0;
        for (u32 i = threadIdx.x; i < own.count; i += blockDim.x) count += taken.length(taken.heads[own.first + i]);
        count = block_sums(count).all;
        if (threadIdx.x == 0) counts[turn.part] = count;
    }
    if (!turn.does(VISIT)) return;
    u32 before = turn.tickets ? block_total(counts, turn.part) : 0;
    for (u32 start = 0; start < own.count; start += blockDim.x) {
        const u32 head = start + threadIdx.x < own.count ? taken.heads[own.first + start + threadIdx.x] : 0;
        const Sums sums = block_sums(taken.length(head));
        taken.visit(head, [&](u32, u32 place) {
            u32 i = before + sums.before;
            taken.visit(head, [&](u32, u32 other) { i += other < place; });
            take((i64)i, place);
        });
        before += sums.all;
    }
}

} // namespace rand_k

/* The payloads of v, or of v − u where u is not null. Their values are multiplied by `factor`. A row is bad if one of these or any
 * of its entries is not finite. `work` has the tickets, which only rows of several parts use, and then `row_words` words for each row. */
template <typename Real>
__global__ void __launch_bounds__(THREADS, 4)
    rand_k_encode(u64 seed, u32 round, u32 tag, const i64 *ids, const Real *v, const Real *u, Real factor, i64 highs, int low,
                  u8 *payload, int *bad, u32 *work, i64 row_bytes, u32 d, u32 k, int shift, u32 rows, u32 parts, i64 row_words) {
    const Turn turn(parts > 1 ? work : nullptr, rows, parts);
    const Span<Real> span(v, u, d, turn);
    const Code code(k, highs, low);
    const bool sends_seed = code.bytes() > rand_k::SEED_BYTES;
    payload += turn.row * row_bytes;
    work += TICKET_WORDS + turn.row * row_words;
    u32 own_seed = 0;
    if (turn.does(rand_k::DRAW)) {
        typename Magnitude<Real>::type most = 0;
        span.visit([&](bool, Real x, u32) { most = max(most, magnitude(x)); });
        if (!finite(most)) bad[turn.row] = 1;
        own_seed = random_word(Key{seed, round, tag}, (u32)ids[turn.row], 0);
        if (sends_seed && turn.thread() == 0) store_word(payload, own_seed);
    }
    u8 *values = payload + (sends_seed ? (i64)rand_k::SEED_BYTES : code.bytes());
    rand_k::draw(turn, own_seed, d, k, shift, work, [&](i64 i, u32 place) {
        const Real value = mul(span.at(place), factor);
        if (!finite(magnitude(value))) bad[turn.row] = 1;
        store_value(values + i * sizeof(Real), value);
        if (!sends_seed) work[i] = place;
    });
    if (!sends_seed && turn.does(rand_k::CODE)) write_places(code, work, payload, turn.thread(), turn.threads());
    turn.end();
}

/* Applies payloads that begin with their seed to u and out (rows, d), as `receive` does. */
template <typename Real>
__global__ void __launch_bounds__(THREADS, 4)
    rand_k_decode(Real *u, Real *out, Real step, const u8 *payload, int *bad, u32 *work, i64 row_bytes, u32 d, u32 k, int shift,
                  u32 rows, u32 parts, i64 row_words) {
    const Turn turn(parts > 1 ? work : nullptr, rows, parts);
    payload += turn.row * row_bytes;
    rand_k::draw(turn, load_word(payload), d, k, shift, work + TICKET_WORDS + turn.row * row_words, [&](i64 i, u32 place) {
        if (!receive(payload + rand_k::SEED_BYTES + i * sizeof(Real), u, out, step, (i64)turn.row * d + place)) bad[turn.row] = 1;
    });
    turn.end();
}
