// The functions of the CUDA runtime that CuPy calls.
#include "memory.h"
#include "queue.h"
#include <ctime>

// --- Devices ---

constexpr int CUDA_VERSION = 12090;
static const int DEVICES = setting("SIMGPU_DEVICES", 1);
static const int ARCH = setting("SIMGPU_ARCH", 80);

// The cases are values of cudaDeviceAttr.
static int device_attribute(int attribute) {
    switch (attribute) {
    case 1: return MAX_THREADS;       // MaxThreadsPerBlock
    case 2: return MAX_THREADS;       // MaxBlockDimX
    case 3: return MAX_THREADS;       // MaxBlockDimY
    case 4: return 64;                // MaxBlockDimZ
    case 5: return INT32_MAX;         // MaxGridDimX
    case 6: return 65535;             // MaxGridDimY
    case 7: return 65535;             // MaxGridDimZ
    case 8: return MAX_SHARED_BYTES;  // MaxSharedMemoryPerBlock
    case 10: return WARP_SIZE;        // WarpSize
    case 16: return 4;                // MultiProcessorCount
    case 39: return 2048;             // MaxThreadsPerMultiProcessor
    case 41: return 1;                // UnifiedAddressing
    case 75: return ARCH / 10;        // ComputeCapabilityMajor
    case 76: return ARCH % 10;        // ComputeCapabilityMinor
    case 97: return MAX_SHARED_BYTES; // MaxSharedMemoryPerBlockOptin
    default: return 0;
    }
}

// The start of cudaDeviceProp.
struct DeviceProperties {
    char name[256];
    u8 identifiers[32];
    u64 total_bytes, shared_bytes;
    int registers, warp_size;
    u64 pitch;
    int max_threads, max_block[3], max_grid[3], clock_rate;
    u64 constant_bytes;
    int major, minor;
    u8 others[352];
};

API cudaDriverGetVersion(int *version) {
    *version = CUDA_VERSION;
    return SUCCESS;
}

API cudaRuntimeGetVersion(int *version) { return cudaDriverGetVersion(version); }

API cudaGetLastError() { return sticky_status(); }

API cudaGetDeviceCount(int *count) {
    return guarded([&] {
        *count = DEVICES;
        require(DEVICES > 0, NO_DEVICE);
    });
}

API cudaGetDevice(int *device) {
    *device = current_device;
    return process_status();
}

API cudaSetDevice(int device) {
    if (device < 0 || device >= DEVICES) return INVALID_DEVICE;
    current_device = device;
    return process_status();
}

API cudaDeviceCanAccessPeer(int *can_access) {
    return guarded([&] { *can_access = 0; });
}

API cudaDeviceGetAttribute(int *value, int attribute) {
    return guarded([&] { *value = device_attribute(attribute); });
}

API cudaGetDeviceProperties(DeviceProperties *properties) {
    return guarded([&] {
        *properties = {"Simulated GPU"};
        properties->total_bytes = TOTAL_BYTES;
        properties->warp_size = WARP_SIZE;
        properties->max_threads = MAX_THREADS;
        properties->major = ARCH / 10;
        properties->minor = ARCH % 10;
    });
}

// --- Allocation ---

enum MemoryType { UNREGISTERED, PINNED, DEVICE };

constexpr int INVALID_DEVICE_ID = -2;

struct PointerAttributes {
    MemoryType type;
    int device;
    u64 device_address, host_address;
};

static PointerAttributes attributes_of(u64 address) {
    if (const Region *region = find_region(address)) return {DEVICE, region->device, address, 0};
    if (is_pinned(address)) return {PINNED, current_device, address, address};
    return {UNREGISTERED, INVALID_DEVICE_ID, 0, address};
}

API cudaPointerGetAttributes(PointerAttributes *attributes, u64 address) {
    return guarded([&] { *attributes = attributes_of(address); });
}

API cudaMemGetInfo(u64 *free, u64 *total) {
    return guarded([&] {
        *free = free_bytes();
        *total = TOTAL_BYTES;
    });
}

API cudaMalloc(u64 *address, u64 size) {
    return guarded([&] { *address = allocate(size); });
}

// Frees in stream order, as CuPy's pool does. Destructors call it, so it never fails.
API cudaFree(u64 address) {
    guarded([&] {
        if (Region *region = find_region(address)) enqueue([=] { release(*region); });
    });
    return SUCCESS;
}

API cudaHostAlloc(u64 *address, u64 size) {
    trace("pin", "", size);
    return guarded([&] { *address = allocate_pinned(size); });
}

API cudaFreeHost(u64 address) {
    guarded([&] {
        finish_all();
        release_pinned(address);
    });
    return SUCCESS;
}

// For `host_view` of simgpu.py.
API simHostPointer(u64 address, u64 size, u8 **pointer) {
    return guarded([&] {
        finish_all();
        *pointer = host_pointer(address, size);
    });
}

// --- Copies ---

enum Direction { HOST_TO_HOST, HOST_TO_DEVICE, DEVICE_TO_HOST, DEVICE_TO_DEVICE, ANY_DIRECTION }; // cudaMemcpyKind

static const char *const DIRECTION_NAMES[] = {"device copy", "to device", "to host", "device copy"};

static Direction direction_of(u64 to, u64 from) {
    if (is_on_device(from)) return is_on_device(to) ? DEVICE_TO_DEVICE : DEVICE_TO_HOST;
    return is_on_device(to) ? HOST_TO_DEVICE : HOST_TO_HOST;
}

static u8 *bytes_at(u64 address, u64 size) {
    return is_on_device(address) ? host_pointer(address, size) : (u8 *)address;
}

static void enqueue_copy(u64 to, u64 from, u64 size) {
    u8 *target = bytes_at(to, size);
    const u8 *source = bytes_at(from, size);
    require(target == source || target + size <= source || source + size <= target, INVALID_VALUE, "overlapping copy");
    if (is_on_device(from) || is_pinned(from)) {
        enqueue([=] { memmove(target, source, size); });
    } else { // CUDA reads pageable memory before the call returns
        enqueue([=, staged = vector<u8>(source, source + size)] { memcpy(target, staged.data(), size); });
    }
}

static Status copy(u64 to, u64 from, u64 size, Direction claimed, bool waits) {
    const Direction direction = direction_of(to, from);
    if (direction == DEVICE_TO_DEVICE) waits = false;
    if (direction == DEVICE_TO_HOST && !is_pinned(to)) waits = true;
    trace(DIRECTION_NAMES[direction], "", size);
    if (waits) trace("wait", "copy");
    if (size == 0) return SUCCESS;
    return guarded([&] {
        require(claimed == ANY_DIRECTION || claimed == direction, INVALID_VALUE, "wrong direction of a copy");
        enqueue_copy(to, from, size);
        if (waits) finish_all();
    });
}

API cudaMemcpy(u64 to, u64 from, u64 size, Direction direction) { return copy(to, from, size, direction, true); }

API cudaMemcpyAsync(u64 to, u64 from, u64 size, Direction direction) { return copy(to, from, size, direction, false); }

API cudaMemset(u64 address, int value, u64 size) {
    trace("memset", "", size);
    return guarded([&] {
        if (size == 0) return;
        u8 *target = host_pointer(address, size);
        enqueue([=] { memset(target, value, size); });
    });
}

API cudaMemsetAsync(u64 address, int value, u64 size) { return cudaMemset(address, value, size); }

// --- Streams, which all stand for the one queue ---

API cudaDeviceSynchronize() {
    trace("wait", "stream");
    return guarded(finish_all);
}

API cudaStreamSynchronize() { return cudaDeviceSynchronize(); }

API cudaStreamCreate(void **stream) {
    return guarded([&] { *stream = new char; });
}

API cudaStreamCreateWithFlags(void **stream) { return cudaStreamCreate(stream); }

API cudaStreamCreateWithPriority(void **stream) { return cudaStreamCreate(stream); }

API cudaStreamIsCapturing(void *, int *is_capturing) {
    *is_capturing = 0;
    return SUCCESS;
}

API cudaStreamWaitEvent() { return SUCCESS; }

API cudaStreamDestroy() { return SUCCESS; }

// --- Events ---

struct Event {
    u64 position; // in the queue
    double milliseconds;

    bool has_happened() const { return finished_count() >= position; }
};

API cudaEventCreateWithFlags(Event **event) {
    return guarded([&] { *event = new Event{}; });
}

API cudaEventRecord(Event *event) {
    return guarded([&] {
        enqueue([=] { event->milliseconds = 1e3 * clock() / CLOCKS_PER_SEC; });
        event->position = enqueued_count();
    });
}

API cudaEventQuery(Event *event) {
    return guarded([&] { require(event->has_happened(), NOT_READY); });
}

API cudaEventSynchronize(Event *event) {
    trace("wait", "event");
    return guarded([&] { finish_until(event->position); });
}

API cudaEventElapsedTime(float *milliseconds, Event *start, Event *end) {
    return guarded([&] {
        require(end->has_happened(), NOT_READY);
        *milliseconds = end->milliseconds - start->milliseconds;
    });
}

API cudaEventDestroy() { return SUCCESS; }
