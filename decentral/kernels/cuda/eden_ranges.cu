/* Many ranges of each row in one launch. Each has the bytes that `Eden` gives a row of its length.
 *
 * The ranges are in ascending order, and each begins at a multiple of 256 columns. So there is one warp for every 256
 * columns, and it serves the block that begins there, if there is one. A range of fewer than 256 entries has one block.
 */
#include "eden.cu"
#include "quantize.cu"

namespace eden {

[[maybe_unused]] constexpr int SHORTEST = 64, EXTRA_BITS = 3; /* as in compressors/rotated.py and eden.py */

/* A row of the table: the step of the range's key, its columns, and its bytes in the payload. */
struct Range {
    i64 number, begin, end, first_byte, end_byte;
};

/* Of a range of d ≥ SHORTEST entries: the entries of a block, and the number of whole blocks. */
INLINE int block_size(i64 d) { return d >= LARGEST_BLOCK ? LARGEST_BLOCK : d >= 128 ? 128 : SHORTEST; }
INLINE i64 whole_blocks(i64 d) { return d >= LARGEST_BLOCK ? d / LARGEST_BLOCK : 1; }

/* The row, the range and the block of this warp; false where there is none, for the whole warp. */
INLINE bool own_block(const Range *table, i64 count, i64 rows, i64 width, i64 *row, Range *range, i64 *block) {
    i64 tile;
    if (!own_tile(rows, ceil_div(width, LARGEST_BLOCK), row, &tile)) return false;
    const i64 column = tile * LARGEST_BLOCK;
    while (count > 1) { /* Find the last range that begins at or before the column. */
        const i64 half = count / 2;
        if (table[half].begin <= column) table += half;
        count -= half;
    }
    *range = *table;
    *block = (column - range->begin) / LARGEST_BLOCK;
    return column == range->begin || (column > range->begin && column + LARGEST_BLOCK <= range->end);
}

} // namespace eden

/* Encode v − u (rows, width). Bytes between the ranges stay as they are. */
template <typename Real, int BITS>
__global__ void __launch_bounds__(THREADS, 3) /* with four blocks, the assembler spills */
    eden_encode_ranges(u8 *payload, const Real *u, const eden::Range *table, i64 rows, i64 width, i64 row_bytes, i64 count,
                       int *bad, u64 seed, u32 round, u32 tag, const i64 *ids, const Real *v) {
    __shared__ float entries[WARPS][2 * eden::LARGEST_BLOCK];
    i64 row, block;
    eden::Range range;
    if (!eden::own_block(table, count, rows, width, &row, &range, &block)) return;
    const i64 at = row * width + range.begin, d = range.end - range.begin;
    const Key key = {seed, round, tag >> 24 << 24 | (u32)range.number};
    const u32 id = (u32)ids[row];
    payload += row * row_bytes + range.first_byte;
    if (d < eden::SHORTEST) { /* one partial tile with one scale */
        constexpr int WIDTH = BITS + eden::EXTRA_BITS, TOP = (1 << WIDTH) - 2;
        const u32 n = (u32)d % eden::SHORTEST; /* This is d. Without the bound, the assembler spills. */
        encode_tile<Real, WIDTH, true, LARGEST, false>(key, id, v + at, u + at, payload, 0, n, eden::SHORTEST, 0, TOP, true,
                                                       bad + row);
        return;
    }
    eden::encode_block<BITS>(random_word(key, id, 0), v + at, u + at, payload, d, eden::whole_blocks(d), eden::block_size(d), block,
                             entries[warp_of()], bad + row);
}

/* u ← u + step · q, for the decoded ranges q. */
template <typename Real, int BITS>
__global__ void __launch_bounds__(THREADS, 4)
    eden_advance_ranges(const u8 *payload, Real *u, const eden::Range *table, i64 rows, i64 width, i64 row_bytes, i64 count,
                        int *bad, Real step) {
    __shared__ float entries[WARPS][2 * eden::LARGEST_BLOCK];
    i64 row, block;
    eden::Range range;
    if (!eden::own_block(table, count, rows, width, &row, &range, &block)) return;
    const i64 d = range.end - range.begin, bytes = range.end_byte - range.first_byte;
    payload += row * row_bytes + range.first_byte;
    u += row * width + range.begin;
    if (d < eden::SHORTEST) { /* one partial tile with one scale */
        constexpr int WIDTH = BITS + eden::EXTRA_BITS, TOP = (1 << WIDTH) - 2;
        const auto put = [=](int, int e, Real q) { u[e] = add(u[e], mul(step, q)); };
        decode_tile<Real, WIDTH, false>(payload, 0, d, eden::SHORTEST, TOP, (Real)1, bad + row, put);
        return;
    }
    eden::decode_block<BITS, Real>(payload, u, nullptr, step, d, bytes, eden::whole_blocks(d), eden::block_size(d), block,
                                   entries[warp_of()], bad + row);
}
