// Types, errors and settings that all parts use.
#pragma once
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string>
#include <vector>

using u8 = uint8_t;
using u16 = uint16_t;
using u32 = uint32_t;
using u64 = uint64_t;
using i64 = int64_t;
using std::string;
using std::vector;

constexpr u32 WARP_SIZE = 32;
constexpr u32 MAX_THREADS = 1024; // of a block
constexpr u32 MAX_SHARED_BYTES = 48 << 10;

// The values of cudaError_t and cublasStatus_t.
enum Status {
    SUCCESS = 0,
    INVALID_VALUE = 1,
    OUT_OF_MEMORY = 2,
    NOT_INITIALIZED = 3,
    CUBLAS_INVALID_VALUE = 7,
    CUBLAS_NOT_SUPPORTED = 15,
    NO_DEVICE = 100,
    INVALID_DEVICE = 101,
    INVALID_HANDLE = 400,
    NOT_FOUND = 500,
    NOT_READY = 600,
    ILLEGAL_ADDRESS = 700,
    FAILED_ASSERTION = 710,
    MISALIGNED_ADDRESS = 716,
    LAUNCH_FAILED = 719,
    NOT_SUPPORTED = 801,
};

struct Fault {
    Status status;
    string reason; // printed unless it is empty
};

inline void require(bool condition, Status status, const char *reason = "") {
    if (!condition) throw Fault{status, reason};
}

[[noreturn]] inline void not_simulated(const string &what) { throw Fault{NOT_SUPPORTED, "not simulated: " + what}; }

inline long setting(const char *variable, long otherwise) {
    const char *text = getenv(variable);
    return text ? atol(text) : otherwise;
}
