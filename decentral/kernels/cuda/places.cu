/* The places of k entries among d on the wire: compressors/places.py. Elias-Fano, low >= 0: bits 0..k low − 1 of a row's
 * stream are the `low` lowest bits of each place; of the `highs` = k + ((d − 1) >> low) − 1 bits behind them, those at
 * (place i >> low) + i are 1, and one more is not sent. Bitmap, low < 0: `highs` = d bits, those at the places are 1.
 *
 * A stream begins at any byte of its row of the payload.
 */
#include "parts.cuh"

struct Code {
    i64 k, start, highs; /* the high bits are start .. start + highs − 1 */
    int low, step;       /* step: the bit of place i stands i further */

    INLINE Code(i64 k, i64 highs, int low)
        : k(k), start(low < 0 ? 0 : k * low), highs(highs), low(low < 0 ? 0 : low), step(low >= 0) {}
    INLINE i64 bytes() const { return ceil_div(start + highs, 8); }
    INLINE i64 bit(i64 place, i64 i) const { return (place >> low) + (step ? i : 0); }
};

/* Writes the stream of k increasing places. This thread is one of `threads`, which make a word at a time. */
template <typename Place> INLINE void write_places(const Code &c, const Place *places, u8 *stream, u32 thread, u32 threads) {
    for (i64 first = 32 * (i64)thread; first < c.start + c.highs; first += 32 * (i64)threads) {
        u32 word = 0;
        if (first < c.start)
            for (i64 i = first / c.low; i < c.k && i * c.low < first + 32; i++) {
                const u64 bits = (u64)places[i] & ((1ull << c.low) - 1);
                const int shift = (int)(i * c.low - first);
                word |= (u32)(shift < 0 ? bits >> -shift : bits << shift);
            }
        const i64 from = first < c.start ? 0 : first - c.start;
        const i64 to = first + 32 - c.start < c.highs ? first + 32 - c.start : c.highs;
        i64 i = 0;
        for (i64 end = to > from ? c.k : 0; i < end;) { /* the first place whose bit is not before `from` */
            const i64 middle = (i + end) / 2;
            if (c.bit(places[middle], middle) < from) i = middle + 1;
            else end = middle;
        }
        for (; to > from && i < c.k && c.bit(places[i], i) < to; i++) word |= 1u << (c.start + c.bit(places[i], i) - first);
        store_word(stream + first / 8, word, c.bytes() - first / 8);
    }
}

/* The part of a stream that this thread block reads, a byte for each thread. The grid is (rows, parts). */
struct Reader {
    Code c;
    const u8 *stream;
    u32 part, parts;
    i64 begin, end; /* bytes */

    INLINE Reader(const Code &c, const u8 *streams, i64 row_bytes, u32 parts)
        : c(c), stream(streams + blockIdx.x / parts * row_bytes), part(blockIdx.x % parts), parts(parts) {
        const Range range = part_of((u32)(c.bytes() - c.start / 8), part, parts);
        begin = c.start / 8 + range.first;
        end = begin + range.count;
    }

    INLINE u32 high_bits(i64 byte) const {
        if (byte >= end) return 0;
        u32 bits = stream[byte];
        if (8 * byte < c.start) bits &= ALL << (c.start - 8 * byte);
        if (c.start + c.highs < 8 * byte + 8) bits &= (1u << (c.start + c.highs - 8 * byte)) - 1;
        return bits;
    }

    INLINE u64 low_bits(i64 i) const {
        const i64 first = i * c.low;
        u64 bits = 0;
#pragma unroll
        for (int byte = 0; byte < 6; byte++) /* `low` is at most 35 */
            if (8 * byte < first % 8 + c.low) bits |= (u64)stream[first / 8 + byte] << 8 * byte;
        return bits >> first % 8 & ((1ull << c.low) - 1);
    }

    /* Place i, whose one is high bit number `bit`; or −1 unless it is below d and above place i − 1. */
    INLINE i64 place(i64 i, i64 bit, i64 d) const {
        const u64 low = low_bits(i), found = (u64)(bit - (c.step ? i : 0)) << c.low | low;
        const i64 previous = c.start + bit - 1;
        const bool shares_high = c.step && bit > 0 && stream[previous / 8] >> previous % 8 & 1;
        return found >= (u64)d || (shares_high && low_bits(i - 1) >= low) ? -1 : (i64)found;
    }

    /* Calls take(i, place) for the valid places of the part. `counts` are those of `count_places`, or null with one part.
     * Some thread of the row returns false unless the stream has k increasing places below d. */
    template <typename Take> INLINE bool read(const u32 *counts, i64 d, Take take) const {
        bool is_valid = true;
        const auto read_one = [&](i64 i, i64 bit) {
            const i64 found = place(i, bit, d);
            if (found < 0) is_valid = false;
            else take(i, found);
        };
        i64 ones = counts ? block_total(counts + blockIdx.x - part, part) : 0;
        for (i64 first = begin; first < end; first += blockDim.x) {
            const i64 byte = first + threadIdx.x;
            u32 bits = high_bits(byte);
            const Sums sums = block_sums(__popc(bits));
            for (i64 i = ones + sums.before; bits && i < c.k; bits &= bits - 1, i++)
                read_one(i, 8 * byte + __ffs((int)bits) - 1 - c.start);
            ones += sums.all;
        }
        if (part == parts - 1 && threadIdx.x == 0) {
            if (c.step && ones == c.k - 1) read_one(ones, c.highs); /* the bit that is not sent */
            else if (ones != c.k) is_valid = false;
        }
        return is_valid;
    }
};

/* counts (rows, parts): the ones in each part of the streams, which begin `offset` bytes into their rows. */
KERNEL count_places(const u8 *payload, u32 *counts, i64 row_bytes, i64 offset, i64 k, i64 highs, int low, u32 parts) {
    const Reader reader(Code(k, highs, low), payload + offset, row_bytes, parts);
    u32 ones = 0;
    for (i64 byte = reader.begin + threadIdx.x; byte < reader.end; byte += blockDim.x) ones += __popc(reader.high_bits(byte));
    ones = block_sums(ones).all;
    if (threadIdx.x == 0) counts[blockIdx.x] = ones;
}

/* Applies the received entry q, which begins at `value`. Without u, out = q. With u, out = u + q unless out is null, and
 * u ← u + step · q. Returns whether q is finite. */
template <typename Real> INLINE bool receive(const u8 *value, Real *u, Real *out, Real step, i64 at) {
    const Real q = load_value<Real>(value), old = u ? u[at] : (Real)0;
    if (out) out[at] = u ? add(old, q) : q;
    if (u) u[at] = add(old, mul(step, q));
    return finite(magnitude(q));
}

/* Applies messages to u and out (rows, d). The k values of a row begin `values_offset` bytes into its row of `values`.
 * A bad row leaves its entries of u and out unspecified, because it may repeat a place. */
template <typename Real>
KERNEL sparse_decode(const u8 *payload, const u32 *counts, i64 row_bytes, i64 offset, i64 k, i64 highs, int low, u32 parts, i64 d,
                     const u8 *values, i64 values_bytes, i64 values_offset, Real *u, Real *out, Real step, int *bad) {
    const Reader reader(Code(k, highs, low), payload + offset, row_bytes, parts);
    const i64 row = blockIdx.x / parts;
    values += row * values_bytes + values_offset;
    const auto take = [&](i64 i, i64 place) {
        if (!receive(values + i * sizeof(Real), u, out, step, row * d + place)) bad[row] = 1;
    };
    if (!reader.read(counts, d, take)) bad[row] = 1;
}
