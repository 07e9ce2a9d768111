// cuBLAS's matrix products, as a loop: C = alpha A B + beta C, where A is m x k and B is k x n.
#include "memory.h"
#include "queue.h"
#include <cmath>

namespace {

constexpr int MAX_SUMS = 32;

enum DataType { FLOAT32, FLOAT64 }; // cudaDataType

int scalars_on_device; // cublasPointerMode_t

// A batch of matrices in column-major order.
struct Operand {
    u64 address;
    i64 rows, columns; // after the transposition
    i64 leading;       // the distance between stored columns
    int transposed = false;
    i64 stride = 0;      // the distance between matrices
    bool listed = false; // whether `address` is that of a list of addresses instead

    i64 index(i64 row, i64 column) const { return transposed ? column + row * leading : row + column * leading; }

    bool is_valid() const { return leading >= 1 && leading >= (transposed ? columns : rows); }

    template <class T>
    T *matrix(int number) const {
        u64 start = address + number * stride * sizeof(T);
        if (listed) start = *(u64 *)host_pointer(address + number * sizeof(u64), sizeof(u64));
        require(start % sizeof(T) == 0, MISALIGNED_ADDRESS, "misaligned matrix");
        if (rows == 0 || columns == 0) return nullptr;
        return (T *)host_pointer(start, (index(rows - 1, columns - 1) + 1) * sizeof(T));
    }
};

struct Product {
    Operand a, b, c;
    int batch = 1;
};

template <class T>
T read_scalar(const void *pointer) {
    if (!scalars_on_device) return *(const T *)pointer;
    finish_all();
    return *(T *)host_pointer((u64)pointer, sizeof(T));
}

template <class T>
T add_pairwise(T *values, int count) {
    for (int half = count / 2; half > 0; half /= 2)
        for (int i = 0; i < half; i++)
            values[i] += values[i + half];
    return values[0];
}

// Each entry is added up in `sums` interleaved parts, as the threads of a GPU would do it.
template <class T>
void multiply(const Product &product, int number, T alpha, T beta, int sums) {
    const T *a = product.a.matrix<T>(number);
    const T *b = product.b.matrix<T>(number);
    T *c = product.c.matrix<T>(number);
    for (i64 column = 0; column < product.c.columns; column++) {
        for (i64 row = 0; row < product.c.rows; row++) {
            T parts[MAX_SUMS] = {};
            for (i64 i = 0; i < product.a.columns; i++) {
                T &part = parts[i & (sums - 1)];
                part = std::fma(a[product.a.index(row, i)], b[product.b.index(i, column)], part);
            }
            T &entry = c[product.c.index(row, column)];
            const T kept = beta == 0 ? 0 : beta * entry; // C may be uninitialized
            entry = alpha * add_pairwise(parts, sums) + kept;
        }
    }
}

template <class T>
void enqueue_product(const Product &product, T alpha, T beta) {
    const int sums = setting("SIMGPU_SUMS", 4);
    require(sums > 0 && MAX_SUMS % sums == 0, CUBLAS_INVALID_VALUE, "SIMGPU_SUMS must be 1, 2, 4, 8, 16 or 32");
    for (const Operand &operand : {product.a, product.b, product.c})
        require(operand.is_valid(), CUBLAS_INVALID_VALUE, "a leading dimension in gemm");
    if (product.c.rows == 0 || product.c.columns == 0) return;
    enqueue([=] {
        for (int number = 0; number < product.batch; number++)
            multiply(product, number, alpha, beta, sums);
    });
}

Status gemm(int type, const void *alpha, const void *beta, const Product &product) {
    trace("launch", "cuBLAS gemm");
    return guarded([&] {
        switch (type) {
        case FLOAT32: return enqueue_product(product, read_scalar<float>(alpha), read_scalar<float>(beta));
        case FLOAT64: return enqueue_product(product, read_scalar<double>(alpha), read_scalar<double>(beta));
        default: throw Fault{CUBLAS_NOT_SUPPORTED, "not simulated: this type of a matrix"};
        }
    });
}

Product of_lists(Product product) {
    product.a.listed = product.b.listed = product.c.listed = true;
    return product;
}

} // namespace

API cublasCreate(void **handle) {
    return guarded([&] { *handle = new char; });
}

API cublasDestroy() { return SUCCESS; }

API cublasSetStream() { return SUCCESS; }

API cublasSetMathMode() { return SUCCESS; }

API cublasGetVersion(void *, int *version) {
    *version = 120902;
    return SUCCESS;
}

API cublasGetMathMode(void *, int *mode) {
    *mode = 0;
    return SUCCESS;
}

API cublasGetPointerMode(void *, int *mode) {
    *mode = scalars_on_device;
    return SUCCESS;
}

API cublasSetPointerMode(void *, int mode) {
    scalars_on_device = mode;
    return SUCCESS;
}

// The parameters below have the names of cuBLAS's manual.

API cublasSgemm(void *, int transa, int transb, int m, int n, int k, void *alpha, u64 a, int lda, u64 b, int ldb,
                void *beta, u64 c, int ldc) {
    return gemm(FLOAT32, alpha, beta, {{a, m, k, lda, transa}, {b, k, n, ldb, transb}, {c, m, n, ldc}});
}

API cublasSgemmBatched(void *, int transa, int transb, int m, int n, int k, void *alpha, u64 a, int lda, u64 b, int ldb,
                       void *beta, u64 c, int ldc, int batch) {
    return gemm(FLOAT32, alpha, beta,
                of_lists({{a, m, k, lda, transa}, {b, k, n, ldb, transb}, {c, m, n, ldc}, batch}));
}

API cublasDgemm(void *, int transa, int transb, int m, int n, int k, void *alpha, u64 a, int lda, u64 b, int ldb,
                void *beta, u64 c, int ldc) {
    return gemm(FLOAT64, alpha, beta, {{a, m, k, lda, transa}, {b, k, n, ldb, transb}, {c, m, n, ldc}});
}

API cublasDgemmBatched(void *, int transa, int transb, int m, int n, int k, void *alpha, u64 a, int lda, u64 b, int ldb,
                       void *beta, u64 c, int ldc, int batch) {
    return gemm(FLOAT64, alpha, beta,
                of_lists({{a, m, k, lda, transa}, {b, k, n, ldb, transb}, {c, m, n, ldc}, batch}));
}

API cublasGemmEx(void *, int transa, int transb, int m, int n, int k, void *alpha, u64 a, int type, int lda, u64 b, int,
                 int ldb, void *beta, u64 c, int, int ldc) {
    return gemm(type, alpha, beta, {{a, m, k, lda, transa}, {b, k, n, ldb, transb}, {c, m, n, ldc}});
}

API cublasSgemmEx(void *, int transa, int transb, int m, int n, int k, void *alpha, u64 a, int type, int lda, u64 b,
                  int, int ldb, void *beta, u64 c, int, int ldc) {
    return gemm(type, alpha, beta, {{a, m, k, lda, transa}, {b, k, n, ldb, transb}, {c, m, n, ldc}});
}

API cublasGemmStridedBatchedEx(void *, int transa, int transb, int m, int n, int k, void *alpha, u64 a, int type,
                               int lda, i64 stride_a, u64 b, int, int ldb, i64 stride_b, void *beta, u64 c, int,
                               int ldc, i64 stride_c, int batch) {
    Product product{{a, m, k, lda, transa}, {b, k, n, ldb, transb}, {c, m, n, ldc}, batch};
    product.a.stride = stride_a;
    product.b.stride = stride_b;
    product.c.stride = stride_c;
    return gemm(type, alpha, beta, product);
}
