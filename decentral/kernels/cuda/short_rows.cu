/* Top-k for rows of at most SAMPLES entries, where launches cost more than the work. A thread block serves one row. */
#include "top_k.cu"

/* values, places (rows, k): the selection of top_k.cu. The sample is the whole row, so its threshold is exact. A warp owns a tile. */
template <typename Real>
__global__ void __launch_bounds__(THREADS, 1) /* so that the row fits in registers */
    top_k_short(const Real *v, const Real *u, Real *values, i64 *places, i64 d, i64 k, int *bad) {
    static_assert(SAMPLES == WARPS * TILE);
    __shared__ u32 above[WARPS], ties[WARPS];
    const i64 row = blockIdx.x;
    const int tile = warp_of();
    const Threshold threshold = sample_threshold(v, u, d, k);
    const Offer<Real> offer(v, u, nullptr, nullptr, 0, row, tile, d, 0, true); /* empty beyond the end of the row */
    for (int i = 0; i < offer.count; i += LANES)
        if (!finite(magnitude(offer.value(i)))) bad[row] = 1;
    count_offer(offer, threshold.key, above + tile, ties + tile);
    __syncthreads();
    i64 larger = 0, equal = 0;
    for (int earlier = 0; earlier < tile; earlier++) larger += above[earlier], equal += ties[earlier];
    write_offer(offer, threshold, tile, larger, equal, values + row * k, places + row * k);
}

/* places, values (rows, k) of a payload. A row is bad unless it has finite values and k increasing places below d. */
template <typename Real>
KERNEL top_k_read(const u8 *payload, i64 *places, Real *values, i64 d, i64 k, i64 highs, i64 row_bytes, int low, int *bad) {
    const Code c(k, highs, low);
    const i64 row = blockIdx.x;
    payload += row * row_bytes, places += row * k, values += row * k;
    if (warp_of() == 0) {
        const u8 *stream = payload + k * sizeof(Real);
        i64 ones = 0;
        for (i64 tile = 0; tile < ceil_div(c.words(), LANES); tile++) ones += unpack_tile(c, stream, tile, ones, places);
        if (lane_of() == 0) end_places(c, stream, ones, places, bad + row);
    }
    __syncthreads();
    for (i64 i = threadIdx.x; i < k; i += THREADS) {
        const u8 *bytes = payload + i * sizeof(Real);
        if constexpr (sizeof(Real) == 4) values[i] = __uint_as_float(load_word(bytes));
        else values[i] = __longlong_as_double((i64)((u64)load_word(bytes + 4) << 32 | load_word(bytes)));
        const i64 previous = i ? places[i - 1] : -1;
        if (places[i] <= previous || places[i] >= d || !finite(magnitude(values[i]))) bad[row] = 1;
    }
}
